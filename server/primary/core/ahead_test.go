package core

import (
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
)

// newVolume is a blank volume with three replicas and one client.
type newVolume struct {
	*handled
	conn    *Conn
	commits int // CommitRuns commands
}

func openNewVolume(t *testing.T, runs int64) *newVolume {
	v := &newVolume{handled: byHand(t, Move{}, nil, 1, 2, 3)}
	v.place = []block.DiskID{numbered(1), numbered(2), numbered(3)}
	v.c.info.Size = runs << v.c.runs.shift
	v.c.info.WantedSize, v.c.wantedSize = v.c.info.Size, v.c.info.Size
	v.hold = func(a Action) bool {
		if s, ok := a.(Send); ok {
			if _, ok := s.Command.(CommitRuns); ok {
				v.commits++
			}
		}
		return false
	}
	v.pump()
	v.tick(10)
	v.conn = v.open()
	return v
}

// writeTo writes to each of the extent groups, with up to depth requests at a time.
func (v *newVolume) writeTo(depth int, runs ...block.RunIndex) {
	v.t.Helper()
	for some := range slices.Chunk(runs, depth) {
		for i, run := range some {
			off := int64(run)<<v.c.runs.shift + int64(i)*4096
			v.c.Submit(v.conn, &block.Request{Op: block.OpWrite, Offset: off, Length: 4096, Data: make([]byte, 4096)})
		}
		v.pump()
		if len(v.ops) != len(some) {
			v.t.Fatalf("%d of the writes to %v have started", len(v.ops), some)
		}
		for _, op := range v.ops {
			for i := range op.IOs {
				v.c.Finished(&op.IOs[i])
			}
		}
		v.ops = nil
		v.pump()
	}
}

func (v *newVolume) allocated() []block.RunIndex {
	return v.c.runs.allocatedOn(v.c.replicaOn(numbered(1)))
}

// wantOnly fails unless exactly these extent groups are allocated.
func (v *newVolume) wantOnly(runs []block.RunIndex) {
	v.t.Helper()
	if want := slices.Compact(slices.Sorted(slices.Values(runs))); !slices.Equal(v.allocated(), want) {
		v.t.Errorf("%d extent groups were written, and %d are allocated", len(want), len(v.allocated()))
	}
}

// randomRuns draws n of the count extent groups from first on.
func randomRuns(seed uint64, n int, first, count block.RunIndex) (runs []block.RunIndex) {
	r := rand.New(rand.NewPCG(seed, 0))
	for range n {
		runs = append(runs, first+block.RunIndex(r.Uint64N(uint64(count))))
	}
	return runs
}

// Without allocating ahead, a write at depth 1 waits for one commit per extent group.
func TestScatteredWritesShareCommits(t *testing.T) {
	for _, c := range []struct {
		runs           block.RunIndex
		depth, commits int
	}{{100, 1, 50}, {500, 1, 125}, {500, 32, 15}, {4096, 1, 700}} {
		for seed := range uint64(5) {
			v := openNewVolume(t, int64(c.runs))
			v.writeTo(c.depth, randomRuns(seed, 2*int(c.runs), 0, c.runs)...)
			if t.Logf("%+v, seed %d: %d commits", c, seed, v.commits); v.commits > c.commits {
				t.Error("too many commits")
			}
		}
	}
}

func TestAllocationAheadIsBounded(t *testing.T) {
	const first, count = 1000, 20000
	v := openNewVolume(t, 65536)
	for i, run := range randomRuns(1, 200, first, count) {
		v.writeTo(1, run)
		if all := v.allocated(); all[0] < first || all[len(all)-1] >= first+count || len(all) > (i+1)*(1+aheadPerJump) {
			t.Fatalf("after %d writes, %d runs from %d to %d are allocated", i+1, len(all), all[0], all[len(all)-1])
		}
	}
	before := v.commits
	if v.tick(50); v.commits != before || len(v.allocated()) <= 200 {
		t.Errorf("%d commits without a write; %d runs are allocated", v.commits-before, len(v.allocated()))
	}
}

func TestOrderlyWritesAllocateNothingAhead(t *testing.T) {
	const size = 1024
	every := func(step int) (runs []block.RunIndex) {
		for run := 0; run < size; run += step {
			runs = append(runs, block.RunIndex(run))
		}
		return runs
	}
	reordered := every(2)
	for window := range slices.Chunk(reordered, 4) {
		slices.Reverse(window)
	}
	for name, runs := range map[string][]block.RunIndex{
		"both ends, a journal and headers": slices.Concat([]block.RunIndex{size - 1, 0, size / 2}, every(32), every(27)),
		"a sparse copy":                    every(3),
		"a sparse copy by four workers":    reordered,
	} {
		t.Run(name, func(t *testing.T) {
			v := openNewVolume(t, size)
			v.writeTo(1, runs...)
			v.wantOnly(runs)
		})
	}
}

func TestOccasionalWritesAllocateNothingAhead(t *testing.T) {
	v, runs := openNewVolume(t, 1024), randomRuns(1, 100, 0, 1024)
	for _, run := range runs {
		v.writeTo(1, run)
		v.tick(int(burstGap / TickEvery))
	}
	v.wantOnly(runs)
}

func TestTroubledVolumeAllocatesNothingAhead(t *testing.T) {
	for name, trouble := range map[string]func(c *Core, cp *Copy){
		"a replica is out":      func(c *Core, cp *Copy) { c.lose(cp, errLate); cp.seal.notBefore = unknown },
		"a disk is nearly full": func(_ *Core, cp *Copy) { cp.room.observe(true) },
		"writes lack space":     func(c *Core, cp *Copy) { c.shortage.note(c, cp.Disk) },
		"a move is due":         func(c *Core, _ *Copy) { c.migration.due, c.migration.notBefore = true, unknown },
		"a clone is due":        func(c *Core, _ *Copy) { c.cloning.wanted, c.cloning.notBefore = []PendingCut{{}}, unknown },
	} {
		t.Run(name, func(t *testing.T) {
			v, runs := openNewVolume(t, 1024), randomRuns(1, 100, 0, 1024)
			v.writeTo(1, runs[0])
			trouble(v.c, v.c.replicaOn(numbered(3)))
			v.writeTo(1, runs...)
			v.wantOnly(runs)
		})
	}
}
