package monitor

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"
	"sync"
	"time"

	"github.com/spf13/cobra"
	"golang.org/x/sys/unix"
	"golang.org/x/term"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/raft/apiclient"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const topHelp = `Show the busiest volumes and the cluster's totals: reads and writes per second,
their throughput, and the mean latency of reads, writes and flushes. The servers
measure them every 2 s. Idle volumes are not listed.

On a terminal the table refreshes in place until q or Ctrl-C. Otherwise, or with
--count or --once, one table follows another. With -o json, each is one line.`

const (
	defaultTopLimit = 20
	minTopInterval  = 100 * time.Millisecond
	// topRefreshTimeout is how long an endless top waits for an answer before it reports the
	// outage.
	topRefreshTimeout = 5 * time.Second
)

// topOptions are the flags of `gabion top`.
type topOptions struct {
	sort     string
	limit    int // 0: the display's choice
	interval time.Duration
	count    int // 0: endless
}

// topDisplay shows the answers of GetTraffic, one after another.
type topDisplay interface {
	// maxRows returns how many volumes to show if the user has set no limit.
	maxRows() int
	show(trafficView) error
	// outage reports that there are no figures now.
	outage(problem string) error
}

// TopCommand returns `gabion top`.
func TopCommand(a *app.App) *cobra.Command {
	var o topOptions
	var once bool
	cmd := &cobra.Command{
		Use: "top", Short: "Show the busiest volumes, live", Long: topHelp, Args: cobra.NoArgs,
		Example: "  gabion top --sort latency\n  gabion top --once --limit 5 -o json",
		RunE: a.Action(func(ctx context.Context, _ []string) error {
			if once {
				o.count = 1
			}
			if err := o.check(); err != nil {
				return err
			}
			return a.WithClientFor(ctx, 0, func(ctx context.Context, c *client.Client) error { return runTop(ctx, a, c, o) })
		}),
	}
	f := cmd.Flags()
	f.Var(app.NewChoice(&o.sort, "iops", "throughput", "latency"), "sort", "order of the volumes")
	f.IntVar(&o.limit, "limit", 0, fmt.Sprintf("list at most `N` volumes, up to %d (default: %d, or as many as fit the terminal)", metapb.MaxTrafficVolumes, defaultTopLimit))
	f.DurationVar(&o.interval, "interval", 2*time.Second, "time between refreshes")
	f.IntVar(&o.count, "count", 0, "print `N` tables and exit (default: run until interrupted)")
	f.BoolVar(&once, "once", false, "the same as --count 1")
	cmd.MarkFlagsMutuallyExclusive("count", "once")
	return cmd
}

func (o topOptions) check() error {
	switch {
	case o.limit < 0 || o.limit > metapb.MaxTrafficVolumes:
		return process.Usagef("--limit %d: must be between 1 and %d", o.limit, metapb.MaxTrafficVolumes)
	case o.interval < minTopInterval:
		return process.Usagef("--interval %v: must be at least %v", o.interval, minTopInterval)
	case o.count < 0:
		return process.Usagef("--count %d: must be positive", o.count)
	}
	return nil
}

// topOrders has the values of --sort.
var topOrders = map[string]metapb.GetTrafficRequest_Order{
	"iops": metapb.GetTrafficRequest_REQUESTS, "throughput": metapb.GetTrafficRequest_BYTES, "latency": metapb.GetTrafficRequest_LATENCY,
}

func runTop(ctx context.Context, a *app.App, c metapb.MetadataClient, o topOptions) error {
	var display topDisplay = &topPrinter{app: a}
	if o.count == 0 && !a.WantsJSON() && canRedraw(a.Out) {
		screen := &topScreen{out: a.Out, sort: o.sort}
		defer screen.close()
		var restore func()
		ctx, restore = untilQuitKey(ctx, os.Stdin)
		defer restore()
		display = screen
	}
	err := refreshTop(ctx, a, c, o, display)
	if ctx.Err() != nil && o.count == 0 {
		return nil // an interrupt is the normal way to stop
	}
	return err
}

// refreshTop shows one answer per interval. After its first answer, an endless top outlasts any
// outage of the metadata service. Otherwise each answer must come within --timeout.
func refreshTop(ctx context.Context, a *app.App, c metapb.MetadataClient, o topOptions, display topDisplay) error {
	timeout, persist, claimOf := a.Timeout, false, app.ClaimNamer(ctx, c)
	for shown := 1; ; shown++ {
		call, cancel := apiclient.WithLimit(ctx, timeout)
		r, err := c.GetTraffic(call, &metapb.GetTrafficRequest{MaxVolumes: int32(cmp.Or(o.limit, display.maxRows())), Order: topOrders[o.sort]})
		cancel()
		switch {
		case err == nil:
			err = display.show(viewTraffic(r, time.Now(), claimOf))
		case ctx.Err() == nil && persist && apiclient.Transient(err):
			err = display.outage("the metadata service does not answer; retrying: " + strings.Join(strings.Fields(err.Error()), " "))
		}
		if err != nil || shown == o.count {
			return err
		}
		if o.count == 0 {
			timeout, persist = topRefreshTimeout, true
		}
		if !wait.Sleep(ctx, o.interval) {
			return ctx.Err()
		}
	}
}

// topPrinter appends each table or JSON line to the output.
type topPrinter struct {
	app     *app.App
	printed bool
	failing bool // the current outage has been reported
}

func (p *topPrinter) maxRows() int { return defaultTopLimit }

func (p *topPrinter) show(v trafficView) error {
	p.failing = false
	if p.app.WantsJSON() {
		return app.WriteJSON(p.app.Out, v, "")
	}
	gap := app.Choose(p.printed, "\n", "")
	p.printed = true
	_, err := fmt.Fprintf(p.app.Out, "%s%s\n%s\n", gap, app.LocalTime(v.Time), strings.Join(v.lines(), "\n"))
	return err
}

func (p *topPrinter) outage(problem string) error {
	if !p.failing {
		fmt.Fprintln(p.app.Err, "gabion:", problem)
	}
	p.failing = true
	return nil
}

// Control sequences of ANSI terminals.
const (
	enterAlternateScreen = "\x1b[?1049h"
	leaveAlternateScreen = "\x1b[?1049l"
	cursorHome           = "\x1b[H"
	eraseLine            = "\x1b[K"
	eraseBelow           = "\x1b[J"
	wrapOff              = "\x1b[?7l"
	wrapOn               = "\x1b[?7h"
)

// topScreen redraws a terminal's alternate screen, so that close restores the earlier content.
type topScreen struct {
	out     io.Writer
	sort    string
	entered bool
}

func canRedraw(out io.Writer) bool { return process.IsTerminal(out) && os.Getenv("TERM") != "dumb" }

// size measures the terminal. A serial console has no known size.
func (s *topScreen) size() (columns, rows int) {
	if f, ok := s.out.(*os.File); ok {
		if columns, rows, err := term.GetSize(int(f.Fd())); err == nil && columns > 0 && rows > 0 {
			return columns, rows
		}
	}
	return 80, 24
}

func (s *topScreen) maxRows() int {
	_, rows := s.size()
	return min(rows, metapb.MaxTrafficVolumes)
}

func (s *topScreen) show(v trafficView) error { return s.draw(v.Time, v.lines()) }

func (s *topScreen) outage(problem string) error { return s.draw(time.Now(), []string{problem}) }

// draw replaces the screen's content with as much of the lines as fits. It cuts lines by runes, and
// turns wrapping off for those that are two columns wide.
func (s *topScreen) draw(at time.Time, lines []string) error {
	columns, rows := s.size()
	lines = append([]string{fmt.Sprintf("gabion top, %s, by %s. q or Ctrl-C quits.", app.LocalTime(at), s.sort), ""}, lines...)
	var frame strings.Builder
	frame.WriteString(app.Choose(s.entered, "", enterAlternateScreen) + wrapOff + cursorHome)
	for _, line := range lines[:min(len(lines), rows-1)] { // the cursor rests on the last row
		fmt.Fprintf(&frame, "%s%.*s\n", eraseLine, columns, line)
	}
	s.entered = true
	_, err := io.WriteString(s.out, frame.String()+eraseBelow+wrapOn)
	return err
}

func (s *topScreen) close() {
	if s.entered {
		fmt.Fprint(s.out, leaveAlternateScreen)
	}
}

// untilQuitKey returns a context that ends when q is typed on a terminal. Keys need no Enter and have
// no echo until restore is called. It leaves other input, and that of a background job, alone.
func untilQuitKey(ctx context.Context, in *os.File) (_ context.Context, restore func()) {
	ctx, cancel := context.WithCancel(ctx)
	fd := int(in.Fd())
	saved, err := unix.IoctlGetTermios(fd, unix.TCGETS)
	if err != nil || inBackground(fd) {
		return ctx, cancel
	}
	mode := *saved
	mode.Lflag &^= unix.ICANON | unix.ECHO // unlike raw mode, this keeps Ctrl-C and line ends
	mode.Cc[unix.VMIN], mode.Cc[unix.VTIME] = 0, 0
	if unix.IoctlSetTermios(fd, unix.TCSETS, &mode) != nil {
		return ctx, cancel
	}
	var reader sync.WaitGroup
	reader.Go(func() {
		if awaitQuitKey(ctx, fd) {
			cancel()
		}
	})
	return ctx, func() {
		cancel()
		reader.Wait()
		_ = unix.IoctlSetTermios(fd, unix.TCSETS, saved) // fails only if the terminal is gone
	}
}

// inBackground reports whether changing or reading the terminal would stop this process.
func inBackground(fd int) bool {
	foreground, err := unix.IoctlGetUint32(fd, unix.TIOCGPGRP)
	return err == nil && int(foreground) != unix.Getpgrp()
}

// awaitQuitKey returns false if the context or the input ends first. It polls, because nothing
// interrupts a read of an inherited descriptor.
func awaitQuitKey(ctx context.Context, fd int) bool {
	const pollMillis = 100
	for key := make([]byte, 1); ctx.Err() == nil; {
		ready, err := unix.Poll([]unix.PollFd{{Fd: int32(fd), Events: unix.POLLIN}}, pollMillis)
		if ready == 0 || errors.Is(err, unix.EINTR) {
			continue
		}
		if n, _ := unix.Read(fd, key); n <= 0 {
			return false
		}
		if key[0] == 'q' || key[0] == 'Q' {
			return true
		}
	}
	return false
}
