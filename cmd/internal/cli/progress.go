package cli

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/internal/apiclient"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/internal/wait"
)

const (
	progressPollInterval = 500 * time.Millisecond
	progressLineInterval = 5 * time.Second // between two lines of progress, without a terminal
	redrawInterval       = 100 * time.Millisecond
)

// waitLimit is the time limit for work that can take hours: none, unless --timeout is given.
func (a *app) waitLimit(cmd *cobra.Command) time.Duration {
	if cmd.Flags().Changed("timeout") {
		return a.timeout
	}
	return 0
}

// progress shows a bar on a terminal, and occasional lines elsewhere.
type progress struct {
	out      io.Writer
	terminal bool
	line     string // the last one shown
	shownAt  time.Time
	dueAt    time.Time
	reason   string // the last one explained
}

// newProgress returns a display that writes to out.
func newProgress(out io.Writer) progress {
	return progress{out: out, terminal: process.IsTerminal(out)}
}

// postpone delays the first line, so that short work prints nothing without a terminal.
func (p *progress) postpone() { p.shownAt = time.Now() }

// due limits how often a caller with frequent reports calls Update.
func (p *progress) due() bool {
	if time.Now().Before(p.dueAt) {
		return false
	}
	p.dueAt = time.Now().Add(redrawInterval)
	return true
}

// follow polls background work, such as a "drain", until it is done. It outlasts outages of the
// metadata service.
func (p *progress) follow(ctx context.Context, work string, poll func(context.Context) (done bool, err error)) error {
	defer p.clear()
	for ; ctx.Err() == nil; wait.Sleep(ctx, progressPollInterval) {
		call, cancel := context.WithTimeout(ctx, apiclient.CallTimeout)
		done, err := poll(call)
		cancel()
		switch {
		case err == nil && done:
			return nil
		case err == nil, ctx.Err() != nil:
		case apiclient.Transient(err):
			p.explain("The metadata service does not answer.")
		default:
			return err
		}
	}
	return fmt.Errorf("%s: the %s continues in the background; repeat the command to resume", stopReason(ctx), work)
}

// stopReason says why the context of a command has ended.
func stopReason(ctx context.Context) string {
	if errors.Is(ctx.Err(), context.Canceled) {
		return "interrupted"
	}
	return "--timeout has passed"
}

// update shows one of the two forms of the present state.
func (p *progress) update(bar, line string) {
	switch {
	case p.terminal:
		p.clear()
		fmt.Fprint(p.out, bar)
	case line != p.line && time.Since(p.shownAt) >= progressLineInterval:
		p.line, p.shownAt = line, time.Now()
		fmt.Fprintln(p.out, line)
	}
}

// explain prints why the work waits, unless it has just done so. An empty reason ends the wait.
func (p *progress) explain(reason string) {
	if reason != "" && reason != p.reason {
		p.clear()
		fmt.Fprintln(p.out, "waiting:", reason)
	}
	p.reason = reason
}

// clear erases the bar.
func (p *progress) clear() {
	if p.terminal {
		fmt.Fprint(p.out, "\r\x1b[K")
	}
}

// progressBar draws a bar, followed by its percentage.
func progressBar(done, total int64) string {
	const width = 24
	filled := int(width * percent(done, total) / 100)
	return fmt.Sprintf("%s%s %3d%%", strings.Repeat("█", filled), strings.Repeat("░", width-filled), percent(done, total))
}

// percent is at most 100, and accepts a total of 0.
func percent(done, total int64) int64 { return min(100*done/max(total, 1), 100) }
