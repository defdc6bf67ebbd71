package sim

import (
	"fmt"
	"maps"
	"slices"
	"testing"
)

// The state transitions that random runs can reach; see states.go. Lost extents and deleted volumes
// are absent, because they do not occur in a cluster whose disks all return.
var rows = []string{
	"copy: away to sealing", "copy: sealing to away", "copy: sealing to sealed", "copy: sealed to away",
	"copy: sealed to admitted", "copy: sealed to live", "copy: sealed to joining",
	"copy: admitted to live", "copy: admitted to away", "copy: joining to live", "copy: joining to away", "copy: live to away",
	"member: none to in", "member: none to out", "member: in to out", "member: out to in", "member: in to in as another incarnation",
	"run: unborn to born", "sync: chained", "sync: separate", "dirty bits: expired",
	"volume: idle to granted", "volume: granted to open", "volume: granted to granted", "volume: open to granted",
	"volume: open to open with a new cache epoch", "volume: write-through confirmed",
	"run: allocated on another replica set",
	"remedy: none", "remedy: move", "remedy: mark_out", "member: out because it is full",
	"planner: replace for rebuild", "planner: replace for drain", "planner: replace for relief", "planner: replace for balance",
	"planner: replace for policy", "planner: add for policy", "planner: drop for policy", "planner: urgent", "planner: cancel",
	"moved: replace for rebuild", "moved: replace for drain", "moved: replace for relief", "moved: replace for balance",
	"moved: replace for policy", "moved: add for policy", "moved: drop for policy",
	"moved: replace in a snapshot", "moved: add in a snapshot", "moved: drop in a snapshot",
	"moved: replace in a clone", "moved: add in a clone", "moved: drop in a clone",
	"moved: during a pause", "migration: batch",
	"event: BlocksRepaired", "event: ChecksumsRebuilt",
}

// TestEveryStateIsMet: random runs with three replicas reach every transition, the rarest once in a
// few hundred runs.
func TestEveryStateIsMet(t *testing.T) {
	if *seedFlag != 0 {
		t.Skip("it takes a minute: run make sim")
	}
	meetAll(t, rows, 2000, func(t *testing.T, seed uint64) *sim { return randomRun(t, seed, 3) })
}

// meetAll runs the seeds from 1 to at most limit, until they have met all rows.
func meetAll(t *testing.T, rows []string, limit uint64, run func(*testing.T, uint64) *sim) {
	t.Helper()
	met := map[string]int{}
	for seed := uint64(1); seed <= limit && !t.Failed() && len(missing(rows, met)) > 0; seed++ {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			for row, n := range run(t, seed).transitions {
				met[row] += n
			}
		})
	}
	for _, row := range slices.Sorted(maps.Keys(met)) {
		t.Logf("%8d  %s", met[row], row)
	}
	if rest := missing(rows, met); len(rest) > 0 {
		t.Errorf("never met: %q", rest)
	}
}

func missing(rows []string, met map[string]int) []string {
	return slices.DeleteFunc(slices.Clone(rows), func(row string) bool { return met[row] > 0 })
}
