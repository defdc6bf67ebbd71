package cli

import (
	"cmp"
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/internal/apiclient"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const topHelp = `Show the busiest volumes and the cluster's totals: reads and writes per second,
their throughput, and the mean latency of reads, writes and flushes. The servers
measure them every 2 s. Idle volumes are not listed.

On a terminal the table refreshes in place until Ctrl-C. Otherwise, or with
--count or --once, one table follows another. With -o json, each is one line.`

const (
	defaultTopLimit = 20
	minTopInterval  = 100 * time.Millisecond
	// topRefreshTimeout is how long an endless top waits for an answer before it reports the outage.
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
	// room returns how many volumes to show if the user has set no limit.
	room() int
	show(trafficView) error
	// outage reports that there are no figures now.
	outage(problem string) error
}

func (a *app) topCommand() *cobra.Command {
	var o topOptions
	var once bool
	cmd := &cobra.Command{
		Use: "top", Short: "Show the busiest volumes, live", Long: topHelp, Args: cobra.NoArgs,
		Example: "  gabion top --sort latency\n  gabion top --once --limit 5 -o json",
		RunE: a.action(func(ctx context.Context, _ []string) error {
			if once {
				o.count = 1
			}
			if err := o.check(); err != nil {
				return err
			}
			return a.withClientFor(ctx, 0, func(ctx context.Context, c *client.Client) error { return a.top(ctx, c, o) })
		}),
	}
	f := cmd.Flags()
	f.Var(newChoice(&o.sort, "iops", "throughput", "latency"), "sort", "order of the volumes")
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

func (o topOptions) order() metapb.GetTrafficRequest_Order {
	switch o.sort {
	case "throughput":
		return metapb.GetTrafficRequest_BYTES
	case "latency":
		return metapb.GetTrafficRequest_LATENCY
	}
	return metapb.GetTrafficRequest_REQUESTS
}

func (a *app) top(ctx context.Context, c metapb.MetadataClient, o topOptions) error {
	var display topDisplay = &topPrinter{app: a}
	if o.count == 0 && !a.wantsJSON() && canRedraw(a.out) {
		screen := &topScreen{out: a.out, size: terminalSize(a.out), sort: o.sort}
		defer screen.close()
		display = screen
	}
	err := a.refreshTop(ctx, c, o, display)
	if ctx.Err() != nil && o.count == 0 {
		return nil // an interrupt is the normal way to stop
	}
	return err
}

// refreshTop shows one answer per interval. After its first answer, an endless top outlasts any
// outage of the metadata service. Otherwise each answer must come within --timeout.
func (a *app) refreshTop(ctx context.Context, c metapb.MetadataClient, o topOptions, display topDisplay) error {
	timeout, persist := a.timeout, false
	for shown := 1; ; shown++ {
		call, cancel := apiclient.WithLimit(ctx, timeout)
		r, err := c.GetTraffic(call, &metapb.GetTrafficRequest{MaxVolumes: int32(cmp.Or(o.limit, display.room())), Order: o.order()})
		cancel()
		switch {
		case err == nil:
			err = display.show(viewTraffic(r, time.Now()))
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
