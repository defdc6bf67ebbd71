package sim

import (
	"flag"
	"fmt"
	"maps"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
)

var updateFlag = flag.Bool("update", false, "rewrite "+pinnedFile)

const pinnedFile = "testdata/traces.txt"

var randomFamilies = map[string]func(*testing.T){
	"abandoned": TestRandomAbandoned, "backlogged": TestRandomBacklogged, "departures": TestRandomWithDepartures,
	"leader-loops": TestRandomWithLeaderLoops, "live-restore": TestRandomLiveRestore, "narrow": TestRandomWithNarrowAllocations, "never-idle": TestRandomNeverIdle,
	"plain": TestRandom, "posted": TestRandomPosted, "preallocated": TestRandomPreallocated, "reclaims": TestRandomReclaims,
	"rollback": TestRandomRollback, "scattered": TestRandomScattered, "stranded": TestRandomStranded,
	"throttled": TestRandomThrottled, "tight-memory": TestRandomTightMemory, "trickling": TestRandomTrickling, "write-set": TestRandomWriteSet,
}

// TestPinnedTraces shows that a refactoring has changed no behaviour. After an intended change, run it
// with -update. To find an unintended one, compare its output with -tell before and after.
func TestPinnedTraces(t *testing.T) {
	if *seedFlag >= 0 || *baseFlag > 0 || *replicasFlag > 0 || *movesFlag || *relayedFlag {
		return // the flags ask for other runs
	}
	defer func() { *seedFlag = -1 }()
	pinned, err := os.ReadFile(pinnedFile)
	testkit.Check(t, err)
	var all strings.Builder
	for _, name := range slices.Sorted(maps.Keys(randomFamilies)) {
		for _, seed := range []int64{2, 3} {
			*seedFlag, latest = seed, nil
			if !t.Run(name, randomFamilies[name]) || latest == nil { // it failed, or -run excludes it
				continue
			}
			line := fmt.Sprintf("%s, seed %d: %d lines, fingerprint %016x\n", name, seed, latest.traced, latest.fingerprint)
			if all.WriteString(line); !*updateFlag && !strings.Contains(string(pinned), line) {
				t.Errorf("%s lacks %s", pinnedFile, line)
			}
		}
	}
	if *updateFlag && !t.Failed() {
		testkit.Check(t, os.WriteFile(pinnedFile, []byte(all.String()), 0o644))
	}
}
