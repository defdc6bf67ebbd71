package cli

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"
	"unicode"

	"github.com/spf13/pflag"

	"github.com/gabion-storage/gabion/internal/apiclient"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/internal/units"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

// diskLookupTimeout bounds the only call of `gabion events` that needs a quorum.
const diskLookupTimeout = 5 * time.Second

// eventFilter holds the flags that select events.
type eventFilter struct {
	types              []string
	volume, node, disk string
	since, until       time.Time
	limit              int32
}

func (e *eventFilter) addFlags(f *pflag.FlagSet) {
	f.StringSliceVar(&e.types, "type", nil, "list only events of these `TYPES`, such as NodeDown,NodeUp")
	f.Var(nameFlag{&e.volume}, "volume", "list only events of the volume with this `NAME` or id, even if it was deleted")
	f.Var(nameFlag{&e.node}, "node", "list only events of this `NODE`")
	f.Var(nameFlag{&e.disk}, "disk", "list only events of this `DISK`, given as NODE:PATH or an id")
	f.Var(momentFlag{&e.since}, "since", `list only events since this time, such as 2h, 7d or "2026-01-31 08:00"`)
	f.Var(momentFlag{&e.until}, "until", "list only events until this time")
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

// request does not look up the volume or the node, because events outlive both.
func (e *eventFilter) request(ctx context.Context, c metapb.MetadataClient) (q *metapb.ListEventsRequest, err error) {
	q = &metapb.ListEventsRequest{Types: e.types, Node: e.node, MaxEntries: e.limit}
	if id, err := block.ParseUUID(e.volume); err == nil {
		q.VolumeId = id.String()
	} else {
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

func (e *eventFilter) diskID(ctx context.Context, c metapb.MetadataClient) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, diskLookupTimeout)
	defer cancel()
	id, err := resolveDisk(ctx, c, e.disk)
	if apiclient.Transient(err) {
		return "", fmt.Errorf("%w: no leader answered the lookup of disk %.80q (%v): give its full id, which is disk_id in `gabion events --raw -o json`",
			block.ErrUnavailable, e.disk, err)
	}
	return id, err
}

// momentFlag is a point in time, given as an age or as a date.
type momentFlag struct{ at *time.Time }

func (f momentFlag) Type() string { return "TIME" }

func (f momentFlag) String() string { return localTime(*f.at) }

func (f momentFlag) Set(s string) (err error) {
	*f.at, err = parseMoment(s, time.Now())
	return err
}

// parseMoment reads an age, RFC 3339, or a date and time in the zone of now, as tables print it.
func parseMoment(s string, now time.Time) (time.Time, error) {
	if d, ok := units.ParseDuration(s); ok {
		return now.Add(-d), nil
	}
	for _, layout := range []string{time.RFC3339, time.DateTime, "2006-01-02 15:04", time.DateOnly} {
		t, err := time.ParseInLocation(layout, s, now.Location())
		switch {
		case err != nil:
		case t.Unix() <= 0 || t.Year() > 2200: // the API counts nanoseconds since 1970
			return time.Time{}, errors.New("the time must be between 1970 and 2200")
		default:
			return t, nil
		}
	}
	return time.Time{}, errors.New(`give an age such as 30m or 7d, or a time such as "2026-01-31 08:00"`)
}
