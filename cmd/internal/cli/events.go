package cli

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/internal/apiclient"
	"github.com/gabion-storage/gabion/internal/eventlog"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// eventOptions are the flags of `gabion events`.
type eventOptions struct {
	eventFilter
	follow, raw bool
	after       uint64
	resumes     bool // --after was given
	gapless     bool // JSON as in the first release, where programs track volumes by their events
}

func (a *app) eventsCommand() *cobra.Command {
	var o eventOptions
	cmd := &cobra.Command{
		Use:   "events",
		Short: "List cluster events, oldest first",
		Long: `List the cluster's events, oldest first. A burst of ten or more similar events
is one line with their number. The newest 1,000 events are also kept
individually: --raw, --after and -o json list each of them. Volume events never
displace older ones about servers, disks, security or lost data.

With -o json, each event or older burst is one line, and older lines have
"archived": true. Without a filter or --raw, JSON omits the older lines about
volumes, and with --follow all older lines. If --follow loses its server, it
resumes at the same position on another one.`,
		Example: `  gabion events --since 2h --node n2
  gabion events --type NodeDown,NodeUp --follow
  gabion events --volume db
  gabion events --follow --after 1234 -o json`,
		Args: cobra.NoArgs,
	}
	cmd.RunE = a.action(func(ctx context.Context, _ []string) error {
		o.resumes = cmd.Flags().Changed("after")
		o.gapless = a.wantsJSON() && !o.raw && o.selectsAll()
		o.raw = o.raw || o.resumes || a.wantsJSON()
		if err := o.check(); err != nil {
			return err
		}
		if o.follow {
			a.timeout = 0
		}
		return a.withClient(ctx, func(ctx context.Context, c *client.Client) error {
			err := a.showEvents(ctx, c, &o)
			if o.follow && ctx.Err() != nil {
				return nil // an interrupt is the normal way to stop --follow
			}
			return err
		})
	})
	f := cmd.Flags()
	f.BoolVarP(&o.follow, "follow", "f", false, "keep printing new events")
	f.BoolVar(&o.raw, "raw", false, "list each of the newest 1,000 events, also in a burst")
	f.Uint64Var(&o.after, "after", 0, "list each event after this `INDEX`; 0 lists the newest 1,000")
	o.addFlags(f)
	return cmd
}

func (o *eventOptions) check() error {
	switch {
	case o.follow && !o.until.IsZero():
		return process.Usagef("--until cannot be combined with --follow")
	case o.resumes && o.limit != 0:
		return process.Usagef("--limit cannot be combined with --after, which skips no event")
	}
	return o.eventFilter.check()
}

func (a *app) showEvents(ctx context.Context, c metapb.MetadataClient, o *eventOptions) error {
	query, err := o.request(ctx, c)
	if err != nil {
		return err
	}
	query.Raw = o.raw
	r := &eventReader{app: a, client: c, query: query, position: o.after, printer: a.newEventPrinter(diskNamer(ctx, c))}
	switch {
	case o.follow && (o.resumes || o.gapless):
		return r.follow(ctx)
	case o.follow:
		if err := r.catchUp(ctx); err != nil {
			return err
		}
		return r.follow(ctx)
	case o.resumes:
		return apiclient.PastEvents(ctx, c, o.after, r.handle)
	}
	history, err := r.history(ctx)
	if err != nil {
		return err
	}
	groups := history.GetGroups()
	if o.gapless {
		groups = slices.DeleteFunc(groups, func(g *metapb.EventGroup) bool {
			return r.printer.isArchived(g) && (g.GetFirst().GetVolumeId() != "" || g.GetFirst().GetVolumeName() != "" || g.GetSeveralVolumes())
		})
	}
	if len(groups) == 0 && !a.wantsJSON() {
		a.notice("no retained event matches")
	}
	return r.printer.print(groups...)
}

// eventReader prints the events that match a query, in order.
type eventReader struct {
	app      *app
	client   metapb.MetadataClient
	query    *metapb.ListEventsRequest
	printer  *eventPrinter
	bursts   liveBursts
	position uint64 // the index of the last event that was read, matching or not
	started  bool   // position was reached by reading, and is not the user's
}

// history lists the matching events. For JSON, it also tells the printer which of them are archived:
// those before the oldest event that can still be watched.
func (r *eventReader) history(ctx context.Context) (*metapb.ListEventsResponse, error) {
	history, err := apiclient.ListEvents(ctx, r.client, r.query)
	if err != nil || !r.printer.json {
		return history, err
	}
	found := errors.New("found the oldest event")
	r.printer.archivedBefore = history.GetIndex() + 1
	err = apiclient.PastEvents(ctx, r.client, 0, func(e *metapb.Event) error {
		r.printer.archivedBefore = min(r.printer.archivedBefore, e.GetIndex())
		return found
	})
	if errors.Is(err, found) {
		err = nil
	}
	return history, err
}

// catchUp prints the history after the position, and waits for a server if necessary.
func (r *eventReader) catchUp(ctx context.Context) error {
	var history *metapb.ListEventsResponse
	err := apiclient.Retry(ctx, func() (err error) {
		history, err = r.history(ctx)
		return err
	})
	if err != nil {
		return err
	}
	var unseen []*metapb.EventGroup
	for _, g := range history.GetGroups() {
		if g.GetLastIndex() > r.position {
			unseen = append(unseen, g)
		}
	}
	r.position, r.started = max(r.position, history.GetIndex()), true
	r.query.MaxEntries = 0 // --limit applies only to the past
	return r.printer.print(unseen...)
}

// follow prints new events until ctx ends. After falling behind the retained events, a table
// continues with the history. JSON ends with the error, because programs rely on having no gaps.
func (r *eventReader) follow(ctx context.Context) error {
	for {
		err := r.watch(ctx)
		if err := r.printer.print(r.bursts.flush()...); err != nil {
			return err
		}
		if !errors.Is(err, metapb.ErrIndexGone) || !r.started || r.app.wantsJSON() {
			return err
		}
		fmt.Fprintf(r.app.err, "gabion: fell behind after index %d: some of the next events are only counted, or missing\n", r.position)
		if err := r.catchUp(ctx); err != nil {
			return err
		}
	}
}

// watch handles new events, and prints the counts of bursts periodically.
func (r *eventReader) watch(ctx context.Context) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	events, ended := make(chan *metapb.Event), make(chan error, 1)
	go func(after uint64) {
		ended <- apiclient.Watch(ctx, r.client, after, func(e *metapb.Event) error {
			select {
			case events <- e:
				return nil
			case <-ctx.Done():
				return ctx.Err()
			}
		})
	}(r.position)
	tick := time.NewTicker(burstReportEvery)
	defer tick.Stop()
	for {
		var err error
		select {
		case e := <-events:
			err = r.handle(e)
		case <-tick.C:
			err = r.printer.print(r.bursts.flush()...)
		case err := <-ended:
			return err
		}
		if err != nil {
			cancel()
			<-ended
			return err
		}
	}
}

func (r *eventReader) handle(e *metapb.Event) error {
	r.position, r.started = e.GetIndex(), true
	switch g := eventlog.Single(e); {
	case !eventlog.Matches(r.query, g):
		return nil
	case r.query.GetRaw():
		return r.printer.print(g)
	}
	return r.printer.print(r.bursts.add(e)...)
}
