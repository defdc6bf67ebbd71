package planner

import (
	"testing"

	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func TestRelief(t *testing.T) {
	runScenarios(t, []scenario{
		{"moves the smallest share that suffices", "a1 a2", func(w *world) {
			w.volume("large", "a1", times(3, 64)...)
			w.volume("medium", "a1", 64, 64)
			w.volume("small", "a1", 20)
			w.fillTo(920, "a1")
			w.fillTo(650, "a2")
			w.expectMoves("medium a1>a2 [0 1] RELIEF")
		}},
		{"splits a volume once, although reports lag", "a1 a2 a3", func(w *world) {
			w.volume("v", "a1", times(15, 61)...)
			w.lag["a1"] = 4
			w.expectFinal("v [a1][0 1 2 3 4 5 6 7 8 9 10 11 12] [a2][13 14]")
		}},
		{"waits for the source to discard moved data", "a1 a2", func(w *world) {
			v := w.volume("v", "a1", 64, 64)
			w.volume("u", "a1", 64, 64)
			w.volumes[1].groups[0].chunks[0] = new(int64(10 * mib))
			w.fillTo(920, "a1")
			w.fillTo(650, "a2")
			w.step()
			w.step()
			v.former = []*metapb.Replica{{DiskId: "a1", MovedGeneration: 1}}
			w.fillTo(920, "a1")
			w.expectFinal("v [a2][0 1]; u [a1][0 1]")
		}},
		{"goes on at once with the family's other disks", "a1 a2 b1 b2", func(w *world) {
			w.volume("v", "a1 b1", 60)
			w.fillTo(920, "a1 b1")
			w.step()
			w.expectMoves("v b1>b2 [0] RELIEF")
		}},
		{"moves more when a writer has used up the freed space", "a1 a2", func(w *world) {
			v := w.volume("v", "a1", times(15, 61)...)
			for range 3 {
				w.step()
			}
			w.fillTo(1000, "a1")
			w.wait(v, "a1", 0)
			if w.plan(); w.moves() == "" {
				w.t.Error("the write waits for space that is already used again")
			}
		}},
		{"is not kept urgent by an unrelated write", "a1 a2 b1", func(w *world) {
			v, stuck := w.volume("v", "a1", 60), w.volume("stuck", "a2 b1", 60)
			v.move = &metapb.Move{FromDisk: "a1", ToDisk: "a2", ExtentGroups: []uint32{0}, Reason: metapb.Move_RELIEF, Urgent: true}
			w.fillTo(1000, "b1")
			w.wait(stuck, "b1", 0)
			if w.plan(); v.move == nil || v.move.Urgent {
				w.t.Errorf("the move is %v", v.move)
			}
		}},
		{"keeps racks apart unless the policy spreads over nodes", "a1 b1 b2", func(w *world) {
			v := w.volume("v", "a1 b1", 60)
			w.fillTo(950, "a1")
			w.expectMoves("")
			v.Policy.Spread = metapb.Policy_NODE
			w.expectMoves("v a1>b2 [0] RELIEF")
		}},
	})
}

func TestBalance(t *testing.T) {
	uneven := func(w *world) *testVolume {
		v := w.volume("v", "a1", 50, 50)
		w.fillTo(300, "a1")
		return v
	}
	runScenarios(t, []scenario{
		{"waits for a new leader's first reports", "a1 b1", func(w *world) {
			uneven(w)
			w.history = History{}
			w.expectMoves("")
			w.expectFinal("v [b1][0 1]")
		}},
		{"leaves a nearly empty cluster alone", "a1 b1", func(w *world) {
			uneven(w)
			w.fillTo(190, "a1")
			w.expectMoves("")
		}},
		{"neither splits a volume nor swaps an imbalance", "a1 b1", func(w *world) {
			w.volume("v", "a1", times(10, 60)...)
			w.expectMoves("")
		}},
		{"keeps a replica in the volume's rack", "a1 b1", func(w *world) {
			uneven(w).Rack = "a"
			w.expectMoves("")
		}},
		{"keeps a volume on reflink disks", "a1 b1", func(w *world) {
			uneven(w)
			w.disks["b1"].Reflink = false
			w.expectMoves("")
		}},
		{"gathers on the disk that balance would choose", "a1", func(w *world) {
			w.addDisk("a2", 200)
			w.volume("v", "a1", 60).extend("a2", 10, 10)
			w.expectMoves("v a2>a1 [1 2] BALANCE")
		}},
		{"gathers a scattered volume", "a1 a2 a3 b1 b2 c1 c2", func(w *world) {
			w.volume("v", "a1 b1 c1", 9, 9).extend("a2 b2 c1", 9).extend("a3 b1 c2", 9)
			w.expectFinal("v [a1 b1 c1][0 1 2 3]")
		}},
	})
}

func TestWaitingWrites(t *testing.T) {
	stuck := func(w *world, disks string) *testVolume {
		v := w.volume("v", disks, 60, 30)
		w.fillTo(1000, "a1")
		w.wait(v, "a1", 1)
		return v
	}
	runScenarios(t, []scenario{
		{"move first, despite a pause and an old report", "a1 a2 b1 c1", func(w *world) {
			v := stuck(w, "a1 b1 c1")
			w.paused, w.foreign["a1"] = true, 0
			w.expectRemedy("MOVE", "v a1>a2 [1 0] RELIEF!")
			w.advance(v)
			w.expectRemedy("MOVE", "v a1>a2 [0] RELIEF!")
			w.waiting = nil
			w.expectMoves("v a1>a2 [0] RELIEF")
		}},
		{"make a move under way urgent", "a1 a2", func(w *world) {
			v := w.volume("v", "a1", 60, 30)
			w.disks["a1"].Drained = true
			w.plan()
			w.wait(v, "a1", 1)
			w.expectRemedy("MOVE", "v a1>a2 [1 0] DRAIN!")
		}},
		{"pass the high-water mark only as far as they must", "a1 a2", func(w *world) {
			stuck(w, "a1")
			w.fillTo(885, "a2")
			w.expectRemedy("MOVE", "v a1>a2 [1] RELIEF!")
		}},
		{"move another volume", "a1 b1 c1", func(w *world) {
			w.volume("u", "a1", 50)
			stuck(w, "a1 b1 c1")
			w.expectRemedy("MOVE", "u a1>b1 [0] RELIEF!")
		}},
		{"make room on the only eligible disk", "a1 a2 b1 c1", func(w *world) {
			stuck(w, "a1 b1 c1")
			u := w.volume("u", "a2", 50)
			w.fillTo(990, "a2")
			w.expectRemedy("MOVE", "u a2>b1 [0] RELIEF!")
			w.expectRemedy("MOVE", "u a2>b1 [0] RELIEF!")
			w.advance(u)
			w.expectRemedy("MOVE", "v a1>a2 [1] RELIEF!")
		}},
		{"leave relatives behind as a last resort", "a1 a2", func(w *world) {
			w.clone("s", stuck(w, "a1")).overwrite(1)
			w.fillTo(1000, "a1")
			w.fillTo(930, "a2")
			w.expectRemedy("MOVE", "v a1>a2 [1] RELIEF!")
		}},
		{"get room for a new group", "a1 b1 c1", func(w *world) {
			w.wait(w.volume("v", "a1 b1 c1", 60), "", 1)
			w.fillTo(1000, "a1")
			w.expectRemedy("NONE", "")
			w.volume("u", "a1", 50)
			w.fillTo(1000, "a1")
			w.expectRemedy("MOVE", "u a1>b1 [0] RELIEF!")
		}},
		{"mark the replica out if two others have room", "a1 b1 b2 c1", func(w *world) {
			stuck(w, "a1 b1 c1")
			w.expectRemedy("MARK_OUT", "")
		}},
		{"do not count on a stalled move", "a1 a2 b1 c1", func(w *world) {
			v := stuck(w, "a1 b1 c1")
			w.plan()
			w.stalled = []query.Replica{{Volume: v.id, Disk: "a2"}}
			w.expectRemedy("MARK_OUT", "v a1>a2 [1 0] RELIEF!")
		}},
	})
}

func TestH67FullReplicaStaysIn(t *testing.T) {
	for name, weaken := range map[string]func(*world, *testVolume){
		"another disk is above high water": func(w *world, _ *testVolume) { w.fillTo(901, "b1") },
		"another disk refuses writes":      func(w *world, v *testVolume) { w.wait(v, "b1", 0) },
		"another replica is out":           func(_ *world, v *testVolume) { v.out["b1"] = true },
		"another node is down":             func(w *world, _ *testVolume) { w.nodes["b1"].Up = false },
		"another group would keep only one": func(w *world, v *testVolume) {
			w.addDisk("b2", 1000)
			v.extend("a1 b2 c1", 1).out["b2"] = true
		},
	} {
		t.Run(name, func(t *testing.T) {
			w := newWorld(t, "a1 b1 c1")
			v := w.volume("v", "a1 b1 c1", 60)
			weaken(w, v)
			w.wait(v, "a1", 0)
			w.expectRemedy("NONE", "")
		})
	}
}
