package cluster

import (
	"fmt"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func TestParseRate(t *testing.T) {
	for text, want := range map[string]int64{"none": 0, "200MiB/s": 200 << 20, "1G": 1e9} {
		if got, err := parseRate(text); err != nil || got != want {
			t.Errorf("%q: got %d, %v; want %d", text, got, err, want)
		}
	}
	for _, text := range []string{"", "0", "0MiB/s", "-1", "/s", "1MiB/h", "fast"} {
		if got, err := parseRate(text); err == nil {
			t.Errorf("%q was accepted as %d", text, got)
		}
	}
}

func FuzzParseRate(f *testing.F) {
	f.Add("1.5GiB/s")
	f.Fuzz(func(t *testing.T, text string) {
		rate, err := parseRate(text)
		if err != nil || text == "none" {
			return
		}
		if again, err := parseRate(fmt.Sprint(rate, "/s")); err != nil || again != rate {
			t.Errorf("%q is %d, which parses as %d, %v", text, rate, again, err)
		}
	})
}

func TestRebalanceTable(t *testing.T) {
	v := viewRebalance(&metapb.GetRebalanceResponse{
		Settings: &metapb.RebalanceSettings{Rate: 200 << 20}, BytesDone: 1 << 30, BytesLeft: 5 << 30, Running: 1, Queued: 2, Blocked: 1,
		Transfers: []*metapb.Transfer{{VolumeName: "db", FromDisk: "a", ToDisk: "b", Reason: metapb.Move_RELIEF, Urgent: true,
			State: metapb.Transfer_RUNNING, BytesDone: 1 << 30, BytesLeft: 2 << 30}},
		Obstacles: []*metapb.Obstacle{{VolumeName: "old\nlogs", Problem: "No disk\x1bhas room.", Remedy: "Add one."}},
	})
	var out strings.Builder
	testkit.Check(t, (&app.App{Out: &out, Err: &out}).Print(v, func(t *app.Table) { v.write(t, strings.ToUpper) }))
	const want = `Rebalancing:  on
Rate limit:   200MiB/s
Moves:        1 running, 2 queued, 1 blocked
Progress:     1GiB moved, 5GiB left

VOLUME  REASON         STATE    FROM  TO  MOVED  LEFT
db      relief,urgent  running  A     B   1GiB   2GiB

BLOCKED volume "old\nlogs": No disk has room.
  Add one.

This list omits 2 more moves.
`
	if out.String() != want {
		t.Errorf("got:\n%s\nwant:\n%s", &out, want)
	}
}
