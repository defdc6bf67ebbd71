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
	commits int // CommitExtentGroups commands
}

func openNewVolume(t *testing.T, groups int64) *newVolume {
	v := &newVolume{handled: byHand(t, Move{}, nil, 1, 2, 3)}
	v.place = []block.DiskID{numbered(1), numbered(2), numbered(3)}
	v.c.info.Size = groups << v.c.groups.shift
	v.c.info.WantedSize, v.c.wantedSize = v.c.info.Size, v.c.info.Size
	v.hold = func(a Action) bool {
		if s, ok := a.(Send); ok {
			if _, ok := s.Command.(CommitExtentGroups); ok {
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
func (v *newVolume) writeTo(depth int, groups ...block.GroupIndex) {
	v.t.Helper()
	for some := range slices.Chunk(groups, depth) {
		for i, group := range some {
			off := int64(group)<<v.c.groups.shift + int64(i)*4096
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

func (v *newVolume) allocated() []block.GroupIndex {
	return v.c.groups.allocatedOn(v.c.replicaOn(numbered(1)))
}

// wantOnly fails unless exactly these extent groups are allocated.
func (v *newVolume) wantOnly(groups []block.GroupIndex) {
	v.t.Helper()
	if want := slices.Compact(slices.Sorted(slices.Values(groups))); !slices.Equal(v.allocated(), want) {
		v.t.Errorf("%d extent groups were written, and %d are allocated", len(want), len(v.allocated()))
	}
}

// randomGroups draws n of the count extent groups from first on.
func randomGroups(seed uint64, n int, first, count block.GroupIndex) (groups []block.GroupIndex) {
	r := rand.New(rand.NewPCG(seed, 0))
	for range n {
		groups = append(groups, first+block.GroupIndex(r.Uint64N(uint64(count))))
	}
	return groups
}

// Without allocating ahead, a write at depth 1 waits for one commit per extent group.
func TestScatteredWritesShareCommits(t *testing.T) {
	for _, c := range []struct {
		groups         block.GroupIndex
		depth, commits int
	}{{100, 1, 50}, {500, 1, 125}, {500, 32, 15}, {4096, 1, 700}} {
		for seed := range uint64(5) {
			v := openNewVolume(t, int64(c.groups))
			v.writeTo(c.depth, randomGroups(seed, 2*int(c.groups), 0, c.groups)...)
			if t.Logf("%+v, seed %d: %d commits", c, seed, v.commits); v.commits > c.commits {
				t.Error("too many commits")
			}
		}
	}
}

func TestAllocationAheadIsBounded(t *testing.T) {
	const first, count = 1000, 20000
	v := openNewVolume(t, 65536)
	for i, group := range randomGroups(1, 200, first, count) {
		v.writeTo(1, group)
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
	every := func(step int) (groups []block.GroupIndex) {
		for group := 0; group < size; group += step {
			groups = append(groups, block.GroupIndex(group))
		}
		return groups
	}
	reordered := every(2)
	for window := range slices.Chunk(reordered, 4) {
		slices.Reverse(window)
	}
	for name, groups := range map[string][]block.GroupIndex{
		"both ends, a journal and headers": slices.Concat([]block.GroupIndex{size - 1, 0, size / 2}, every(32), every(27)),
		"a sparse copy":                    every(3),
		"a sparse copy by four workers":    reordered,
	} {
		t.Run(name, func(t *testing.T) {
			v := openNewVolume(t, size)
			v.writeTo(1, groups...)
			v.wantOnly(groups)
		})
	}
}

func TestOccasionalWritesAllocateNothingAhead(t *testing.T) {
	v, groups := openNewVolume(t, 1024), randomGroups(1, 100, 0, 1024)
	for _, group := range groups {
		v.writeTo(1, group)
		v.tick(int(burstGap / TickEvery))
	}
	v.wantOnly(groups)
}

func TestTroubledVolumeAllocatesNothingAhead(t *testing.T) {
	for name, trouble := range map[string]func(c *Core, rep *Replica){
		"a replica is out":      func(c *Core, rep *Replica) { c.lose(rep, errLate); rep.seal.notBefore = unknown },
		"a disk is nearly full": func(_ *Core, rep *Replica) { rep.room.observe(true) },
		"writes lack space":     func(c *Core, rep *Replica) { c.shortage.note(c, rep.Disk) },
		"a move is due":         func(c *Core, _ *Replica) { c.migration.due, c.migration.notBefore = true, unknown },
		"a clone is due":        func(c *Core, _ *Replica) { c.cloning.wanted, c.cloning.notBefore = []PendingClone{{}}, unknown },
	} {
		t.Run(name, func(t *testing.T) {
			v, groups := openNewVolume(t, 1024), randomGroups(1, 100, 0, 1024)
			v.writeTo(1, groups[0])
			trouble(v.c, v.c.replicaOn(numbered(3)))
			v.writeTo(1, groups...)
			v.wantOnly(groups)
		})
	}
}
