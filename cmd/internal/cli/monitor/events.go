package monitor

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"
	"unicode"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/cmd/internal/progress"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/internal/units"
	"github.com/gabion-storage/gabion/raft/apiclient"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/eventlog"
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

// EventsCommand returns `gabion events`.
func EventsCommand(a *app.App) *cobra.Command {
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
	cmd.RunE = a.Action(func(ctx context.Context, _ []string) error {
		o.resumes = cmd.Flags().Changed("after")
		o.gapless = a.WantsJSON() && !o.raw && o.selectsAll()
		o.raw = o.raw || o.resumes || a.WantsJSON()
		if err := o.check(); err != nil {
			return err
		}
		if o.follow {
			a.Timeout = 0
		}
		return a.WithClient(ctx, func(ctx context.Context, c *client.Client) error {
			err := showEvents(ctx, a, c, &o)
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
	_ = cmd.RegisterFlagCompletionFunc("type", a.CompleteEventTypes) // fails only for an unknown flag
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

func showEvents(ctx context.Context, a *app.App, c metapb.MetadataClient, o *eventOptions) error {
	query, err := o.request(ctx, c)
	if err != nil {
		return err
	}
	query.Raw = o.raw
	r := &eventReader{app: a, client: c, query: query, position: o.after, printer: newEventPrinter(a, app.DiskNamer(ctx, c))}
	r.printer.claimOf = app.ClaimNamer(ctx, c)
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
	if len(groups) == 0 && !a.WantsJSON() {
		a.Notice("no retained event matches")
	}
	return r.printer.print(groups...)
}

// eventReader prints the events that match a query, in order.
type eventReader struct {
	app      *app.App
	client   metapb.MetadataClient
	query    *metapb.ListEventsRequest
	printer  *eventPrinter
	bursts   liveBursts
	position uint64 // the index of the last event that was read, matching or not
	started  bool   // position was reached by reading, and is not the user's
}

// history lists the matching events. For JSON, it also tells the printer which of them are
// archived: those before the oldest event that can still be watched.
func (r *eventReader) history(ctx context.Context) (*metapb.ListEventsResponse, error) {
	history, err := r.client.ListEvents(ctx, r.query)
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
	unseen := slices.DeleteFunc(history.GetGroups(), func(g *metapb.EventGroup) bool { return g.GetLastIndex() <= r.position })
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
		if !errors.Is(err, metapb.ErrIndexGone) || !r.started || r.app.WantsJSON() {
			return err
		}
		fmt.Fprintf(r.app.Err, "gabion: fell behind after index %d: some of the next events are only counted, or missing\n", r.position)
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

// lookupTimeout bounds the calls for filters that need a quorum.
const lookupTimeout = 5 * time.Second

// eventFilter holds the flags that select events.
type eventFilter struct {
	types              []string
	volume, node, disk string
	since, until       time.Time
	limit              int32
}

func (e *eventFilter) addFlags(f *pflag.FlagSet) {
	f.StringSliceVar(&e.types, "type", nil, "list only events of these `TYPES`, such as NodeDown,NodeUp")
	f.Var(app.NameFlag(&e.volume), "volume", "list only events of the volume with this `NAME` or id, even if it was deleted; or of NAMESPACE/CLAIM")
	f.Var(app.NameFlag(&e.node), "node", "list only events of this `NODE`")
	f.Var(app.NameFlag(&e.disk), "disk", "list only events of this `DISK`, given as NODE:PATH or an id")
	f.Var(momentFlag(&e.since), "since", `list only events since this time, such as 2h, 7d or "2026-01-31 08:00"`)
	f.Var(momentFlag(&e.until), "until", "list only events until this time")
	f.Int32VarP(&e.limit, "limit", "n", 0, "list only the newest `N` lines; 0 lists all")
}

func (e *eventFilter) selectsAll() bool {
	return len(e.types) == 0 && e.volume == "" && e.node == "" && e.disk == "" && e.since.IsZero() && e.until.IsZero() && e.limit == 0
}

func (e *eventFilter) check() error {
	for _, t := range e.types {
		if t == "" || strings.ContainsFunc(t, func(r rune) bool { return !unicode.IsLetter(r) }) {
			return process.Usagef("--type %.80q: give words of the TYPE column, separated by commas, such as NodeDown,NodeUp", t)
		}
	}
	switch {
	case e.limit < 0:
		return process.Usagef("--limit %d: the number of lines cannot be negative", e.limit)
	case !e.until.IsZero() && e.until.Before(e.since):
		return process.Usagef("--until is before --since")
	}
	return nil
}

// request needs neither the volume nor the node to exist, because events outlive both.
func (e *eventFilter) request(ctx context.Context, c metapb.MetadataClient) (q *metapb.ListEventsRequest, err error) {
	q = &metapb.ListEventsRequest{Types: e.types, Node: e.node, MaxEntries: e.limit}
	if id, err := block.ParseUUID(e.volume); err == nil {
		q.VolumeId = id.String()
	} else if q.VolumeId, err = e.claimedVolume(ctx, c); err != nil {
		return nil, err
	} else if q.VolumeId == "" {
		q.VolumeName = e.volume
	}
	if !e.since.IsZero() {
		q.Since = e.since.UnixNano()
	}
	if !e.until.IsZero() {
		q.Until = e.until.UnixNano()
	}
	if e.disk != "" {
		q.DiskId, err = e.diskID(ctx, c)
	}
	return q, err
}

// claimedVolume returns the id of the volume whose claim is the filter, or "" if the filter is a name.
// Without a leader, it is one. A deleted volume counts only if the claim has no other.
func (e *eventFilter) claimedVolume(ctx context.Context, c metapb.MetadataClient) (string, error) {
	if !apiclient.MayBeClaim(e.volume) {
		return "", nil
	}
	ctx, cancel := context.WithTimeout(ctx, lookupTimeout)
	defer cancel()
	r, asClaim, err := apiclient.VolumeByNameOrClaim(ctx, c, e.volume)
	if asClaim {
		return r.GetVolume().GetId(), err
	}
	if !errors.Is(err, block.ErrNotFound) {
		return "", nil
	}
	deleted, err := apiclient.ListDeleted(ctx, c, func(v *metapb.Volume) bool { return v.GetClaim().Text() == e.volume })
	switch len(deleted) {
	case 0:
		return "", err
	case 1:
		return deleted[0].GetId(), err
	}
	return "", fmt.Errorf("%w: %d deleted volumes record the claim %s: give the id of one from `gabion volume deleted`",
		block.ErrInvalid, len(deleted), text.Quote(e.volume))
}

func (e *eventFilter) diskID(ctx context.Context, c metapb.MetadataClient) (string, error) {
	lookup, cancel := context.WithTimeout(ctx, lookupTimeout)
	defer cancel()
	id, err := app.ResolveDisk(lookup, c, e.disk)
	if apiclient.Transient(err) {
		if deadline, limited := ctx.Deadline(); limited && !time.Now().Before(deadline) {
			<-ctx.Done() // the server may end the call at the deadline, before this process's timer fires
		}
		cause := block.ErrUnavailable
		if ctx.Err() != nil {
			cause = progress.Stopped(ctx)
		}
		return "", fmt.Errorf("%w: no leader answered the lookup of disk %.80q (%v): give its full id, which is disk_id in `gabion events --raw -o json`",
			cause, e.disk, err)
	}
	return id, err
}

// momentFlag is a point in time, given as an age or as a date.
func momentFlag(at *time.Time) pflag.Value {
	return app.Flag(at, "TIME", app.LocalTime, func(s string) (time.Time, error) { return parseMoment(s, time.Now()) })
}

// parseMoment reads an age, or a date and time. Their zone defaults to that of now.
func parseMoment(s string, now time.Time) (time.Time, error) {
	if d, ok := units.ParseDuration(s); ok {
		return now.Add(-d), nil
	}
	if t, ok := units.ParseTime(s, now.Location()); ok {
		if t.Unix() <= 0 || t.Year() > 2200 { // the API counts nanoseconds since 1970
			return time.Time{}, errors.New("the time must be between 1970 and 2200")
		}
		return t, nil
	}
	return time.Time{}, errors.New(`give an age such as 30m or 7d, a local time such as "2026-01-31 08:00", or one such as 2026-01-31T08:00+01:00`)
}
