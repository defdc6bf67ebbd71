package planner

import (
	"flag"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/raft/metapb"
)

var seeds = flag.Int("seeds", 40, "number of seeds for each property test")

// forSeeds runs a subtest for each seed, named after it.
func forSeeds(t *testing.T, test func(*testing.T, *rand.Rand)) {
	for seed := range *seeds {
		t.Run(fmt.Sprint("seed=", seed), func(t *testing.T) { test(t, rand.New(rand.NewPCG(uint64(seed), 0))) })
	}
}

func pick[T any](random *rand.Rand, from []T) T { return from[random.IntN(len(from))] }

// nineServers returns three racks of unequal disks, whose reports lag by up to four seconds.
func nineServers(t *testing.T, random *rand.Rand) (*world, []string) {
	w, ids := newWorld(t, ""), strings.Fields("a1 a2 a3 b1 b2 b3 c1 c2 c3")
	for _, id := range ids {
		w.addDisk(id, 250+random.Int64N(250))
		w.lag[id] = random.IntN(5)
	}
	return w, ids
}

func (w *world) overfull() bool {
	for id, used := range w.measure().used {
		if used > w.disks[id].Capacity {
			return true
		}
	}
	return false
}

// untidy returns a cluster with scattered families, violated policies and leaving disks.
func untidy(t *testing.T, random *rand.Rand, clones bool) *world {
	w, ids := nineServers(t, random)
	someDisks := func(n int) string {
		random.Shuffle(len(ids), func(i, j int) { ids[i], ids[j] = ids[j], ids[i] })
		return strings.Join(ids[:n], " ")
	}
	for i := range 3 + random.IntN(20) {
		before, width := len(w.volumes), 1+random.IntN(3)
		v := w.volume(fmt.Sprint("v", i), someDisks(width), times(1+random.IntN(3), 1+random.Int64N(64))...)
		v.extend(someDisks(width), times(random.IntN(2), 1+random.Int64N(64))...)
		v.Rack = pick(random, []string{"", "", "a", "b"})
		v.Policy.Spread = pick(random, []metapb.Policy_Spread{metapb.Policy_RACK, metapb.Policy_RACK, metapb.Policy_NODE})
		for c := random.IntN(3); clones && c > 0; c-- {
			w.clone(fmt.Sprint(v.Name, "c", c), v).overwrite(random.IntN(len(v.groups)))
		}
		if random.IntN(4) == 0 {
			v.Policy.Replicas = 1 + random.Uint32N(3)
		}
		if w.overfull() {
			w.volumes = w.volumes[:before]
		}
	}
	w.disks[pick(random, ids)].Drained = random.IntN(2) == 0
	if random.IntN(2) == 0 {
		w.lose(pick(random, ids))
	}
	w.addDisk(pick(random, ids)+"x", 100+random.Int64N(900))
	return w
}

// converge runs the planner until it is idle, and fails if a layout recurs or a solvable problem remains.
func (w *world) converge() {
	seen := []string{w.placements()}
	w.runUntilIdle(func() {
		now := w.placements()
		if len(w.last.Active) > 0 {
			w.t.Logf("%v: %v", w.now, w.last.Changes)
		}
		switch i := slices.Index(seen, now); {
		case slices.ContainsFunc(w.volumes, func(v *testVolume) bool { return v.move != nil }):
			// Half-way through a move, a share can be divided as it was before it was gathered.
		case i < 0:
			seen = append(seen, now)
		case i < len(seen)-1:
			w.t.Fatalf("a layout recurs: %s", now)
		}
	})
	for _, p := range w.last.Problems {
		if !p.Blocked {
			w.t.Errorf("no move solves %+v", p)
		}
	}
}

func TestConvergesWithoutOscillation(t *testing.T) {
	t.Parallel()
	forSeeds(t, func(t *testing.T, random *rand.Rand) {
		clones := random.IntN(3) > 0
		w := untidy(t, random, clones)
		w.converge()
		// Only the size of part of a family is uncertain.
		if len(w.stalled) > 0 && !clones {
			t.Errorf("targets overflowed: %v", w.stalled)
		}
	})
}

func TestDeterministicAndStable(t *testing.T) {
	forSeeds(t, func(t *testing.T, random *rand.Rand) {
		w := untidy(t, random, true)
		other := Plan(w.input())
		if w.plan(); !proto.Equal(w.last.Changes, other.Changes) || !slices.Equal(w.last.Queued, other.Queued) {
			t.Fatalf("equal inputs gave\n%v\n%v", w.last.Changes, other.Changes)
		}
		for range 4 {
			w.plan()
		}
		if w.plan(); w.last.Changes != nil {
			t.Fatalf("the plan keeps changing although nothing else does: %v", w.last.Changes)
		}
	})
}

// All volumes start on the same disks, so that only moves can bring the others into use.
func TestWritesReach85Percent(t *testing.T) {
	t.Parallel()
	const write = 8 * mib
	forSeeds(t, func(t *testing.T, random *rand.Rand) {
		w, ids := nineServers(t, random)
		racks := map[byte]int64{}
		for _, id := range ids {
			racks[id[0]] += w.disks[id].Capacity
		}
		usable := min(racks['a'], racks['b'], racks['c'])
		for i := range 6 {
			w.volume(fmt.Sprint("v", i), "a1 b1 c1", times(4+random.IntN(3), 0)...)
		}
		for written := int64(0); written < usable*85/100; {
			v := pick(random, w.volumes)
			group := slices.IndexFunc(v.groups, func(g testGroup) bool { return len(g.chunks) <= groupSize/write })
			if group < 0 {
				continue
			}
			w.awaitRoom(v, group, write, 100*written/usable)
			v.groups[group].chunks, written = append(v.groups[group].chunks, new(int64(write))), written+write
			if random.IntN(20) == 0 {
				w.clone(fmt.Sprint("c", written), v).move = v.move
			}
			if random.IntN(3) == 0 {
				w.step()
			}
		}
	})
}

// awaitRoom reports full disks as a primary would, until a write fits.
func (w *world) awaitRoom(v *testVolume, group int, size, percent int64) {
	for range 60 {
		w.waiting = nil
		used := w.measure().used
		for _, d := range v.groups[group].disks {
			if used[d]+size > w.disks[d].Capacity {
				w.wait(v, d, uint32(group))
			}
		}
		if w.waiting == nil {
			return
		}
		w.step()
	}
	w.t.Fatalf("at %d%%, writes have waited for a minute: %v\nmoves: %s\nused: %v", percent, w.waiting, w.moves(), w.measure().used)
}
