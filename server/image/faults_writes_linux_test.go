package image

import (
	"slices"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

// planWrites prepares a write for every third block of volA, over data and into its hole.
func (l *faultLab) planWrites() {
	for off := int64(0); off < faultSize; off += 3 * grain {
		p := l.content[volA][off:][:2*grain]
		l.random.Read(p)
		l.unacknowledged = append(l.unacknowledged, put(1, off, p))
	}
}

// writePlanned runs the planned writes concurrently. Like a client, it repeats none that has been
// acknowledged.
func (l *faultLab) writePlanned(i *Image) error {
	var requests []*request
	for _, w := range l.unacknowledged {
		requests = append(requests, &request{io: w, acknowledged: func() {
			l.unacknowledged = slices.DeleteFunc(l.unacknowledged, func(other *block.IO) bool { return other == w })
		}})
	}
	return l.driver.run(i, requests...)
}

// planOverwrites plans writes whose dirty bits are set, and whose blocks two snapshots need.
func (l *faultLab) planOverwrites() {
	l.trim(volA, 0, faultSize)
	l.snapshotted()
	l.snapshot(volC)
	l.write(volA, 0, grain) // creates the journal
	l.planWrites()
}

func TestConcurrentWritesSurviveAFaultAtEveryOperation(t *testing.T) {
	t.Parallel()
	for name, prepare := range map[string]func(*faultLab){
		"plain": func(l *faultLab) { l.withData(); l.planWrites() },
		"base":  (*faultLab).planOverwrites,
		"uncached checksums": func(l *faultLab) {
			l.withData()
			testkit.Check(l.t, l.image(volA).Checkpoint())
			for e := range int64(minCachedPages) {
				testkit.Check(l.t, do(l.image(volA), put(1, (1+e)*extent, blocksOf("a"))))
			}
			l.planWrites()
		},
	} {
		t.Run(name, func(t *testing.T) {
			var seen paths
			for seed := range uint64(2) {
				sweepFaults(t, backgroundTask{
					size:    kinGroup,
					prepare: func(l *faultLab) { prepare(l); l.driver.reseed(seed, &seen) },
					run:     withImage(volA, (*faultLab).writePlanned),
					done:    func(l *faultLab) bool { return l.hasContent(volA) },
				})
			}
			seen.require(t, name == "base")
		})
	}
}

// A successor finds the unsynced saves of a killed process. It must make them durable before it
// overwrites their blocks.
func TestSnapshotsSurviveAKillAndAPowerCutAtEveryOperationOfWrites(t *testing.T) {
	t.Parallel()
	s := newFaultSweep(t, backgroundTask{prepare: (*faultLab).planOverwrites})
	var seen paths
	for seed := range uint64(3) {
		for at, finished := 1, false; !finished; at += strikeEvery {
			l, left := s.newLab(t), at
			l.driver.reseed(seed, &seen)
			l.hook = func(vfstest.Op) error {
				if left--; left == 0 {
					panic(errCut)
				}
				return nil
			}
			finished = survives(func() { testkit.Check(t, l.writePlanned(l.image(volA))) })
			l.hook, l.uncertain = nil, true
			l.mem.Kill()
			testkit.Check(t, l.open())
			testkit.Check(t, l.writePlanned(l.image(volA)))
			testkit.Check(t, l.image(volA).Sync())
			l.fs = l.mem.Crash(0)
			testkit.Check(t, l.open())
			for id := range l.content {
				if !l.hasContent(id) {
					t.Fatalf("seed %d, killed before operation %d: volume %s has the wrong content", seed, at, id)
				}
			}
		}
	}
	seen.require(t, true)
}
