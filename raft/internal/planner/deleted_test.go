package planner

import (
	"slices"
	"testing"

	"github.com/gabion-storage/gabion/raft/metapb"
)

// yield takes a disk from a deleted volume, as the leader does for lack of space.
func (v *testVolume) yield(remaining string) {
	for i := range v.groups {
		v.groups[i].disks = []string{remaining}
	}
}

func TestDeletedVolumesAreRepaired(t *testing.T) {
	runScenarios(t, []scenario{
		{"a rebuild", "a1 b1 c1", func(w *world) {
			w.deleted("old", "a1 b1", 10)
			w.lose("a1")
			w.expectMoves("old a1>c1 [0] REBUILD")
		}},
		{"a drain", "a1 b1 c1", func(w *world) {
			w.deleted("old", "a1 b1", 10)
			w.disks["a1"].Drained = true
			w.expectFinal("old [b1 c1][0]")
		}},
		{"a node that leaves", "a1 b1 c1", func(w *world) {
			w.deleted("old", "a1 b1", 10)
			w.depart("a1", metapb.Departure_LEAVING)
			w.expectFinal("old [b1 c1][0]")
		}},
		{"a last copy leaves a node that stops, whatever its policy", "a1 b1", func(w *world) {
			w.deleted("old", "a1 b1", 60).yield("a1")
			w.fillTo(890, "b1")
			w.expectMoves("")
			w.depart("a1", metapb.Departure_STOPPING)
			w.expectFinal("old [b1][0]")
		}},
		{"a last copy on a node that has stopped is stuck there", "a1 b1", func(w *world) {
			w.deleted("old", "a1 b1", 60).yield("a1")
			w.depart("a1", metapb.Departure_STOPPING)
			w.nodes["a1"].Up = false
			if w.expectMoves(""); !slices.ContainsFunc(w.last.Problems, func(p Problem) bool { return p.Disk == "a1" && p.Stuck() }) {
				w.t.Errorf("got %+v", w.last.Problems)
			}
		}},
		{"a last copy leaves a nearly full disk", "a1 b1", func(w *world) {
			w.deleted("old", "a1", 60)
			w.fillTo(900, "a1")
			w.expectMoves("")
			w.fillTo(910, "a1")
			w.expectFinal("old [b1][0]")
		}},
		{"another replica does not", "a1 b1 c1", func(w *world) {
			w.deleted("old", "a1 b1", 60)
			w.fillTo(910, "a1")
			w.expectMoves("")
		}},
		{"it spreads over disks, but moves only if all of it fits", "a1 b1 c1 d1", func(w *world) {
			w.deleted("old", "a1 b1", 60, 60)
			w.fillTo(800, "c1")
			w.fillTo(850, "d1")
			w.lose("a1")
			w.expectBlocked("enough free space")
			w.fillTo(800, "d1")
			w.expectFinal("old [b1 d1][0] [b1 c1][1]")
		}},
	})
}

func TestDeletedVolumesComeLast(t *testing.T) {
	runScenarios(t, []scenario{
		{"a live rebuild pre-empts it", "a1 b1 c1 d1", func(w *world) {
			w.deleted("old", "a1 b1", 10)
			w.volume("v", "b1 d1", 10)
			w.lose("a1")
			w.nodes["d1"].Cordoned = true
			w.expectMoves("old a1>c1 [0] REBUILD")
			w.lose("d1")
			w.expectMoves("v d1>c1 [0] REBUILD")
			w.expectFinal("old [b1 c1][0]; v [b1 c1][0]")
		}},
		{"so does a live resync", "a1 b1 c1", func(w *world) {
			w.deleted("old", "a1 b1", 10)
			v := w.volume("v", "b1 c1", 10)
			w.lose("a1")
			v.out["c1"] = true
			w.expectMoves("")
			v.out["c1"] = false
			w.expectMoves("old a1>c1 [0] REBUILD")
		}},
		{"live data gets the room, even for a change of policy", "a1 b1 c1", func(w *world) {
			w.deleted("old", "a1 b1", 60)
			w.volume("v", "b1", 60).Policy.Replicas = 2
			w.fillTo(800, "c1")
			w.lose("a1")
			w.expectFinal("old [a1 b1][0]; v [b1 c1][0]")
		}},
		{"it waits for a disk that is freeing", "a1 b1", func(w *world) {
			w.deleted("old", "a1 b1", 60).yield("a1")
			w.freeing = "b1"
			if w.expectMoves(""); w.last.Problems[0].Stuck() {
				w.t.Error("it counts as stuck")
			}
			w.freeing = ""
			w.expectMoves("old >b1 [0] POLICY")
		}},
		{"it leaves reserved space", "a1 b1 c1", func(w *world) {
			w.deleted("old", "a1 b1", 60)
			w.reserved = map[string]int64{"c1": 821}
			w.lose("a1")
			w.expectBlocked("enough free space")
		}},
		{"a last copy displaces no other last copy", "a1 b1", func(w *world) {
			w.deleted("last", "a1", 60)
			w.deleted("old", "b1", times(14, 60)...)
			w.fillTo(901, "b1")
			w.disks["a1"].Drained = true
			w.expectShortages("")
			w.expectBlocked("enough free space")
			w.fillTo(900, "b1")
			w.expectMoves("last a1>b1 [0] DRAIN")
		}},
	})
}

func TestLastCopyGoesBeforeSpareReplicas(t *testing.T) {
	setUp := func(w *world) *testVolume {
		w.deleted("last", "a1", times(5, 50)...)
		spare := w.deleted("spare", "b1 d1", times(4, 50)...)
		w.fillTo(600, "c1")
		w.fillTo(950, "b1")
		w.lose("d1")
		return spare
	}
	const rescue = "last a1>c1 [0 1 2 3 4] DRAIN"
	runScenarios(t, []scenario{
		{"it is planned first", "a1 b1 c1 d1", func(w *world) {
			setUp(w)
			w.fillTo(890, "b1")
			w.disks["a1"].Drained = true
			w.expectMoves(rescue)
		}},
		{"it pre-empts a rebuild", "a1 b1 c1 d1", func(w *world) {
			setUp(w)
			w.nodes["a1"].Cordoned = true
			w.expectMoves("spare d1>c1 [0 1 2 3] REBUILD")
			w.disks["a1"].Drained = true
			w.expectMoves(rescue)
			w.disks["a1"].Drained = false
			w.expectMoves("spare d1>c1 [0 1 2 3] REBUILD")
		}},
		{"it takes the room of a replica that has just arrived", "a1 b1 c1 d1", func(w *world) {
			spare := setUp(w)
			w.nodes["a1"].Cordoned = true
			for range 4 {
				w.step()
			}
			w.disks["a1"].Drained, w.spare = true, map[string]int64{"c1": 200}
			for range 20 {
				if w.step(); slices.ContainsFunc(w.last.Problems, func(p Problem) bool { return p.Disk == "a1" && p.Stuck() }) {
					w.t.Fatalf("it is stuck: %+v", w.last.Problems)
				}
				if _, asked := w.last.Shortages["c1"]; asked {
					spare.yield("b1")
					w.spare = nil
				}
			}
			w.expectFinal("last [c1][0 1 2 3 4]; spare [b1][0 1 2 3]")
		}},
		{"spare data yields only if all of it then fits", "a1 b1", func(w *world) {
			w.deleted("last", "a1", 50, 50)
			w.deleted("old", "b1", 50, 50)
			w.fillTo(950, "b1")
			w.disks["a1"].Drained, w.spare = true, map[string]int64{"b1": 89}
			if w.expectShortages(""); !w.last.Problems[0].Stuck() {
				w.t.Error("it waits in vain")
			}
			w.spare["b1"] = 90
			w.expectShortages("b1:910")
			w.freeing = "b1"
			if w.expectShortages(""); w.last.Problems[0].Stuck() {
				w.t.Error("it is stuck while the data yields")
			}
		}},
		{"nothing yields to a rebuild or to its policy", "a1 b1 c1", func(w *world) {
			w.deleted("old", "a1 b1", 50)
			w.deleted("slow", "a1", 50).Policy.DiskType = "fast"
			w.fillTo(950, "c1")
			w.disks["c1"].AssignedType, w.spare = "fast", map[string]int64{"c1": 500}
			w.lose("b1")
			w.expectShortages("")
		}},
	})
}

func TestLastCopyOfSomeGroups(t *testing.T) {
	setUp := func(w *world, used int64) {
		w.deleted("old", "a1", 50).extend("a1 b1", times(4, 50)...).Policy.Replicas = 2
		w.fillTo(used, "b1 c1")
		w.disks["a1"].Drained = true
	}
	expectStuck := func(w *world, want bool) {
		w.t.Helper()
		if slices.ContainsFunc(w.last.Problems, func(p Problem) bool { return p.Disk == "a1" && p.Stuck() }) != want {
			w.t.Errorf("got %+v, want stuck: %t", w.last.Problems, want)
		}
	}
	runScenarios(t, []scenario{
		{"they move without the others", "a1 b1 c1", func(w *world) {
			setUp(w, 840)
			w.expectFinal("old [b1][0] [a1 b1][1 2 3 4]")
			expectStuck(w, true)
		}},
		{"only they may fill a disk to 96%", "a1 b1 c1", func(w *world) {
			setUp(w, 700)
			w.fillTo(920, "b1")
			w.expectFinal("old [c1][0] [a1 b1][1 2 3 4]")
		}},
		{"the others are not stuck while they wait", "a1 b1 c1", func(w *world) {
			setUp(w, 840)
			w.paused = true
			w.expectMoves("")
			expectStuck(w, false)
			w.paused, w.nodes["b1"].Cordoned, w.nodes["c1"].Cordoned = false, true, true
			w.expectMoves("")
			expectStuck(w, false)
		}},
	})
}

func TestReplicaThatYieldedDoesNotCycle(t *testing.T) {
	runScenarios(t, []scenario{
		{"it returns only below the low-water mark", "a1 b1", func(w *world) {
			old := w.deleted("old", "a1 b1", 60)
			w.expectMoves("")
			old.yield("a1")
			w.fillTo(741, "b1")
			w.expectFinal("old [a1][0]")
			w.fillTo(740, "b1")
			w.expectFinal("old [a1 b1][0]")
		}},
		{"a disk that was lost has not given it up", "a1 b1", func(w *world) {
			old := w.deleted("old", "a1 b1", 60)
			w.disks["b1"].Lost = true
			w.expectMoves("")
			old.yield("a1")
			w.disks["b1"].Lost = false
			w.fillTo(821, "b1")
			w.expectMoves("")
			w.fillTo(820, "b1")
			w.expectFinal("old [a1 b1][0]")
		}},
		{"a copy ends when its target passes the high-water mark", "a1 b1 c1", func(w *world) {
			w.deleted("old", "a1 b1", 60)
			w.lose("a1")
			w.expectMoves("old a1>c1 [0] REBUILD")
			w.fillTo(901, "c1")
			w.expectMoves("")
		}},
	})
}

func TestLastCopyIsStuckOnlyForLackOfRoom(t *testing.T) {
	for name, c := range map[string]struct {
		change func(*world)
		stuck  bool
	}{
		"the target is down":   {func(w *world) { w.nodes["b1"].Up = false }, false},
		"it is hung":           {func(w *world) { w.disks["b1"].Impairment = metapb.Disk_HUNG }, false},
		"its node is cordoned": {func(w *world) { w.nodes["b1"].Cordoned = true }, false},
		"it is lost":           {func(w *world) { w.lose("b1") }, true},
		"it has failed":        {func(w *world) { w.disks["b1"].State = metapb.Disk_FAILED }, true},
		"it has no room":       {func(w *world) { w.nodes["b1"].Up = false; w.fillTo(901, "b1") }, true},
		"the source is lost":   {func(w *world) { w.nodes["b1"].Up = false; w.lose("a1") }, true},
		"another replica is down": {func(w *world) {
			v := w.volumes[0]
			v.groups[0].disks, v.Policy.Replicas, w.nodes["b1"].Up = []string{"a1", "b1"}, 2, false
		}, false},
	} {
		t.Run(name, func(t *testing.T) {
			w := newWorld(t, "a1 b1")
			w.deleted("last", "a1", 60)
			w.disks["a1"].Drained = true
			c.change(w)
			if w.expectBlocked("cannot move"); w.last.Problems[0].Stuck() != c.stuck {
				t.Errorf("got %+v", w.last.Problems[0])
			}
		})
	}
}
