package monitor

import (
	"context"
	"fmt"
	"io"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/internal/units"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// leaderless never lists the disks, like a cluster without a quorum.
type leaderless struct{ metapb.MetadataClient }

func (leaderless) ListDisks(ctx context.Context, _ *metapb.ListDisksRequest, _ ...grpc.CallOption) (*metapb.ListDisksResponse, error) {
	<-ctx.Done()
	return nil, ctx.Err()
}

func TestEventsDoNotWaitLongForAQuorum(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		const eventDisk = "3f2a9c1e-4d51-4bd9-9a51-222222222222"
		began := time.Now()
		printer := newEventPrinter(&app.App{Out: io.Discard, Err: io.Discard}, app.DiskNamer(ctx, leaderless{}))
		err := printer.print(slices.Repeat([]*metapb.EventGroup{{First: &metapb.Event{DiskId: eventDisk}}}, 100)...)
		if waited := time.Since(began); err != nil || waited > time.Second {
			t.Errorf("a table took %v: %v", waited, err)
		}
		if q, err := (&eventFilter{disk: eventDisk}).request(ctx, leaderless{}); err != nil || q.DiskId != eventDisk {
			t.Errorf("with a full id: %v, %v", q, err)
		}
		began = time.Now()
		_, err = (&eventFilter{disk: "n2:/mnt/a"}).request(ctx, leaderless{})
		if waited := time.Since(began); waited > 5*time.Second || !strings.Contains(fmt.Sprint(err), "full id") {
			t.Errorf("with a path, after %v: %v", waited, err)
		}
	})
}

func TestEventsAfterAPauseAreShownAgain(t *testing.T) {
	var b liveBursts
	for range 20 {
		b.add(&metapb.Event{Type: "Attached", VolumeId: "v"})
	}
	lines := b.add(&metapb.Event{Type: "Attached", VolumeId: "v", Time: int64(time.Minute)})
	if len(lines) != 2 || lines[0].Count != 11 || lines[1].Count != 1 {
		t.Errorf("%v", lines)
	}
}

// A time that a table prints can be given back to --since.
func FuzzParseMoment(f *testing.F) {
	for _, s := range []string{"90m", "7d", "65535d", "2026-01-31", "2026-01-31 08:00", "2026-01-31T08:00:00Z", "-1h", "0001-01-01"} {
		f.Add(s)
	}
	now := time.Date(2026, 2, 1, 0, 0, 0, 0, time.FixedZone("", 3600))
	f.Fuzz(func(t *testing.T, s string) {
		at, err := parseMoment(s, now)
		if err != nil {
			return
		}
		if !time.Unix(0, at.UnixNano()).Equal(at) {
			t.Fatalf("%q is %v, which the API cannot express", s, at)
		}
		if at = at.In(now.Location()); at.Year() > 1970 && at.Year() < 2200 {
			if again, err := parseMoment(at.Format(time.DateTime), now); err != nil || again.Unix() != at.Unix() {
				t.Fatalf("%q is %v, and then %v, %v", s, at, again, err)
			}
		}
	})
}

func TestMomentsWithAZone(t *testing.T) {
	now := time.Date(2026, 2, 1, 0, 0, 0, 0, time.FixedZone("EST", -5*3600))
	want := time.Date(2026, 1, 31, 13, 0, 0, 0, time.UTC)
	for _, s := range []string{
		units.FormatTime(want.In(now.Location())), want.In(now.Location()).Format(time.DateTime + " MST"), "2026-01-31T08:00", "2026-01-31 13:00 UTC", "2026-01-31T14:00+01:00", "2026-01-31 14:00:00 +0100",
	} {
		if got, err := parseMoment(s, now); err != nil || !got.Equal(want) {
			t.Errorf("%q: got %v, %v", s, got, err)
		}
	}
	if got, err := parseMoment("2026-01-31 14:00:00 CET", now); err == nil {
		t.Errorf("another zone's name gives %v", got)
	}
}
