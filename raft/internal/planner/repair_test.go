package planner

import (
	"fmt"
	"slices"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/consensus"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func TestRebuild(t *testing.T) {
	runScenarios(t, []scenario{
		{"stays in the rack of the lost disk", "a1 a2 b1 c1 c2", func(w *world) {
			w.volume("v", "a1 b1 c1", 10, 10)
			w.fillTo(100, "c2")
			w.lose("c1")
			w.expectMoves("v c1>c2 [0 1] REBUILD")
		}},
		{"waits for a lost rack until it is drained", "a1 a2 b1 c1", func(w *world) {
			w.volume("v", "a1 b1 c1", 10)
			w.lose("c1")
			w.expectBlocked("start node c1")
			w.disks["c1"].Drained = true
			w.expectMoves("v c1>a2 [0] REBUILD")
		}},
		{"does not start for a node that is only down", "a1 a2 b1", func(w *world) {
			w.volume("v", "a1 b1", 10).out["a1"], w.nodes["a1"].Up = true, false
			w.expectMoves("")
		}},
		{"needs a source", "a1 a2", func(w *world) {
			w.volume("v", "a1", 10)
			w.lose("a1")
			w.expectBlocked("declare-lost")
		}},
		{"gives the last room to the least redundant volume", "a1 a2 b1 c1", func(w *world) {
			w.volume("three", "a1 b1 c1", 60)
			w.volume("two", "a1 b1", 60)
			w.fillTo(880, "a2")
			w.fillTo(970, "c1")
			w.lose("a1")
			w.expectMoves("two a1>a2 [0] REBUILD")
		}},
		{"fills a replacement disk beyond the high-water mark", "a1 a2 b1", func(w *world) {
			w.volume("v", "a1 b1", times(15, 63)...)
			w.lose("a1")
			w.expectMoves("v a1>a2 [0 1 2 3 4 5 6 7 8 9 10 11 12 13 14] REBUILD")
		}},
		{"moves a replica that is out on a full disk", "a1 b1 c1", func(w *world) {
			w.volume("v", "a1 b1 c1", 10).out["a1"] = true
			w.fillTo(1000, "a1")
			w.expectBlocked("on full disk a1")
			w.addDisk("a1x", 1000)
			w.expectMoves("v a1>a1x [0] REBUILD")
		}},
		{"pre-empts a drain and ignores a pause", "a1 a2 b1 b2", func(w *world) {
			w.volume("v", "a1 b1", 10)
			w.disks["a1"].Drained = true
			w.expectMoves("v a1>a2 [0] DRAIN")
			w.lose("b1")
			w.paused = true
			w.expectMoves("v b1>b2 [0] REBUILD")
		}},
		{"takes the room of a drain", "a1 a2 a3 b1", func(w *world) {
			w.volume("v", "a1 b1", 60)
			w.volume("u", "a3 b1", 64, 64)
			w.fillTo(830, "a2")
			w.fillTo(895, "a1")
			w.disks["a3"].Drained = true
			w.expectMoves("u a3>a2 [0 1] DRAIN")
			w.lose("a1")
			w.expectMoves("v a1>a2 [0] REBUILD; u a3>a2 [1] DRAIN")
		}},
		{"gives the last room to a live volume", "a1 a2 b1", func(w *world) {
			w.volume("snapshot", "a1 b1", 60).Snapshot = true
			w.volume("live", "a1 b1", 60)
			w.fillTo(880, "a2")
			w.lose("a1")
			w.expectMoves("live a1>a2 [0] REBUILD")
		}},
		{"of a live volume does not wait for other families' snapshots", "a1 b1", func(w *world) {
			w.addDisk("a2", 2000)
			var live []*testVolume
			for i := range 2*maxTransfers + 1 {
				live = append(live, w.volume(fmt.Sprint("v", i), "a1 b1", 64))
				w.clone(fmt.Sprint("s", i), live[i]).Snapshot = true
			}
			w.lose("a1")
			for batch := range slices.Chunk(live, maxTransfers) {
				w.plan()
				for _, v := range live {
					if moves := v.move != nil; moves != slices.Contains(batch, v) {
						w.t.Fatalf("%s moves: %t: %s", v.Name, moves, w.moves())
					} else if moves {
						w.advance(v)
					}
				}
			}
		}},
		{"ends when the disk returns", "a1 a2 b1", func(w *world) {
			w.volume("v", "a1 b1", 10)
			w.lose("a1")
			w.expectMoves("v a1>a2 [0] REBUILD")
			w.disks["a1"].Lost, w.nodes["a1"].Up = false, true
			w.expectMoves("")
		}},
	})
}

func TestIneligibleTargets(t *testing.T) {
	for obstacle, spoil := range map[string]func(*world, *testVolume){
		"undo the cordon":   func(w *world, _ *testVolume) { w.nodes["a1"].Cordoned = true },
		"start node a1":     func(w *world, _ *testVolume) { w.nodes["a1"].Up = false },
		"enough free space": func(w *world, _ *testVolume) { w.fillTo(995, "a1x") },
		"there is no disk":  func(w *world, _ *testVolume) { w.disks["a1x"].Drained = true },
		"add a node":        func(w *world, _ *testVolume) { w.disks["a1"].FileSystem, w.disks["a1x"].FileSystem = "f", "f" },
		"with XFS":          func(w *world, _ *testVolume) { w.disks["a1x"].MaxFileSize = mib },
		`of type "ssd"`:     func(_ *world, v *testVolume) { v.Policy.DiskType = "ssd" },
		"must resync":       func(_ *world, v *testVolume) { v.extend("a1x b1", 1).out["a1x"] = true },
		"maximum of 4096": func(_ *world, v *testVolume) {
			v.former = slices.Repeat([]*metapb.Replica{{DiskId: "z"}}, query.MaxDisksPerVolume)
		},
	} {
		t.Run(obstacle, func(t *testing.T) {
			w := newWorld(t, "a1 a1x b1")
			v := w.volume("v", "a1 b1", 10)
			w.disks["a1"].Drained = true
			w.expectMoves("v a1>a1x [0] DRAIN")
			spoil(w, v)
			w.expectBlocked(obstacle)
		})
	}
}

func TestDrain(t *testing.T) {
	runScenarios(t, []scenario{
		{"waits out a pause and can be undone", "a1 a2", func(w *world) {
			w.volume("v", "a1", 10, 20)
			w.disks["a1"].Drained, w.paused = true, true
			if w.expectMoves(""); len(w.last.Queued) != 1 || w.last.Queued[0].Bytes != 30*mib {
				w.t.Fatalf("queued: %+v", w.last.Queued)
			}
			w.paused = false
			w.expectMoves("v a1>a2 [0 1] DRAIN")
			w.disks["a1"].Drained = false
			w.expectMoves("")
		}},
		{"replaces the replica that is out first", "a1 a2 b1 b2", func(w *world) {
			w.volume("v", "a1 b1", 10).out["b1"] = true
			w.disks["a1"].Drained, w.disks["b1"].Drained = true, true
			w.expectMoves("v b1>b2 [0] DRAIN")
		}},
		{"moves only the groups within the file size limit", "a1 a2", func(w *world) {
			w.volume("v", "a1", 1, 1, 1)
			w.disks["a1"].Drained, w.disks["a2"].MaxFileSize = true, 2*groupSize
			w.expectFinal("v [a2][0 1] [a1][2]")
			w.expectBlocked("XFS")
		}},
		{"counts a shared file system once", "a1 a2 a2x", func(w *world) {
			w.volume("v", "a1", 60)
			w.volume("u", "a1", 60)
			w.fillTo(900, "a2 a2x")
			w.disks["a1"].Drained, w.disks["a2"].FileSystem, w.disks["a2x"].FileSystem = true, "f", "f"
			w.expectMoves("v a1>a2 [0] DRAIN")
		}},
		{"makes room on the only eligible disk", "a1 a2 b1", func(w *world) {
			w.volume("v", "a1 b1", 60, 60, 60)
			w.volume("u", "a2", 60, 60, 60, 60).Policy.Spread = metapb.Policy_NODE
			w.fillTo(970, "a2")
			w.disks["a1"].Drained = true
			if w.expectMoves("u a2>b1 [0 1 2 3] RELIEF"); len(w.last.Problems) > 0 {
				w.t.Fatal(w.last.Problems)
			}
			w.expectFinal("v [a2 b1][0 1 2]; u [b1][0 1 2 3]")
		}},
		{"gives up a stalled target that may have overflowed", "a1 a2", func(w *world) {
			v := w.volume("v", "a1", 10)
			w.fillTo(960, "a2")
			w.disks["a1"].Drained = true
			w.expectMoves("v a1>a2 [0] DRAIN")
			w.stalled = []query.Replica{{Volume: v.id, Disk: "a2"}}
			w.expectBlocked("made no progress")
		}},
		{"leaves a stalled target only for another", "a1 a2", func(w *world) {
			v := w.volume("v", "a1", 10)
			w.disks["a1"].Drained = true
			w.expectMoves("v a1>a2 [0] DRAIN")
			w.stalled = []query.Replica{{Volume: v.id, Disk: "a2"}}
			w.expectMoves("v a1>a2 [0] DRAIN")
			w.addDisk("a3", 1000)
			w.expectMoves("v a1>a3 [0] DRAIN")
		}},
	})
}

func TestFamilies(t *testing.T) {
	draining := func(w *world, sizes ...int64) (v, s *testVolume) {
		w.disks["a1"].Drained = true
		v = w.volume("v", "a1", sizes...)
		return v, w.clone("s", v)
	}
	runScenarios(t, []scenario{
		{"count shared blocks once and prefer reflinks", "a1 a2 a3", func(w *world) {
			draining(w, 60)
			w.fillTo(900, "a3")
			w.disks["a2"].Reflink = false
			w.expectMoves("v a1>a3 [0] DRAIN; s a1>a3 [0] DRAIN")
		}},
		{"count the blocks of snapshots once without reflinks", "a1 a2", func(w *world) {
			_, s := draining(w, 60)
			s.Snapshot, w.disks["a2"].Reflink = true, false
			w.fillTo(900, "a2")
			w.expectMoves("v a1>a2 [0] DRAIN; s a1>a2 [0] DRAIN")
		}},
		{"take no more than their disk holds when unmeasured", "a1 a2", func(w *world) {
			draining(w, 60)
			w.fillTo(900, "a2")
			w.detail = func(int64, *metapb.ImageUsage) (int64, *metapb.ImageUsage) { return 0, nil }
			w.expectMoves("v a1>a2 [0] DRAIN; s a1>a2 [0] DRAIN")
		}},
		{"split at the same groups", "a1 a2 a3", func(w *world) {
			draining(w, 60, 60)
			w.fillTo(900, "a2 a3")
			w.expectFinal("v [a3][0] [a2][1]; s [a3][0] [a2][1]")
		}},
		{"part only if no group fits", "a1 a2 a3", func(w *world) {
			v, _ := draining(w, 60)
			v.overwrite(0)
			w.fillTo(900, "a2 a3")
			w.expectMoves("v a1>a2 [0] DRAIN")
		}},
		{"reunite after an interruption", "a1 a2", func(w *world) {
			v, s := draining(w, 60)
			w.fillTo(860, "a2")
			w.plan()
			w.advance(v)
			s.move, w.history = nil, History{}
			w.fillTo(930, "a2")
			w.addDisk("a3", 1000)
			w.expectMoves("s a1>a2 [0] DRAIN")
		}},
		{"take a new snapshot along", "a1 a2", func(w *world) {
			v := w.volume("v", "a1", 60, 60)
			w.fillTo(500, "a1")
			w.step()
			w.clone("s", v)
			w.expectMoves("v a1>a2 [1] BALANCE; s a1>a2 [1] BALANCE")
		}},
		{"gain the same replicas", "a1 b1 b2 c1 c2", func(w *world) {
			v := w.volume("v", "a1", 10)
			v.Policy.Replicas = 3
			w.clone("s", v)
			w.plan()
			w.advance(v)
			w.expectFinal("v [a1 b1 c1][0]; s [a1 b1 c1][0]")
		}},
	})
}

func TestPolicy(t *testing.T) {
	runScenarios(t, []scenario{
		{"spreads over a rack that returns", "a1 a2 b1 c1", func(w *world) {
			w.volume("v", "a1 a2 b1", 10)
			w.nodes["c1"].Up = false
			w.expectBlocked(`more than one replica in rack "a"`)
			w.nodes["c1"].Up = true
			w.expectMoves("v a2>c1 [0] POLICY")
		}},
		{"accepts fewer racks than replicas", "a1 a2 b1 b2", func(w *world) {
			w.volume("v", "a1 a2 b1", 10)
			if w.expectMoves(""); len(w.last.Problems) > 0 {
				w.t.Fatal(w.last.Problems)
			}
		}},
		{"adds replicas in the volume's rack first", "a1 b1 c1 d1", func(w *world) {
			v := w.volume("v", "a1", 10)
			v.Policy.Replicas, v.Rack = 3, "d"
			if w.expectMoves("v >d1 [0] POLICY"); len(w.last.Queued) != 1 || len(w.last.Problems) != 1 {
				w.t.Fatalf("queued %+v, problems %+v", w.last.Queued, w.last.Problems)
			}
			w.expectFinal("v [a1 b1 d1][0]")
		}},
		{"does not size a group by a report from before it arrived", "a1 a2 b1", func(w *world) {
			v := w.volume("v", "a1", 60).extend("a2", 1)
			w.fillTo(890, "b1")
			w.disks["a1"].Drained, w.lag["a2"] = true, 4
			w.step()
			v.Policy.Replicas = 2
			w.expectFinal("v [a2][0] [a2 b1][1]")
		}},
		{"drops the replicas that are out", "a1 b1 c1", func(w *world) {
			v := w.volume("v", "a1 b1 c1", 10)
			v.Policy.Replicas, v.out["a1"], v.out["b1"] = 2, true, true
			w.expectBlocked("dropped only while")
			v.Policy.Replicas = 1
			w.expectFinal("v [c1][0]")
		}},
		{"drops a replica that shares its rack", "a1 a2 b1", func(w *world) {
			v := w.volume("v", "a1 a2 b1", 10)
			v.Policy.Replicas, v.out["b1"] = 2, true
			w.expectBlocked("dropped only while")
			v.out["b1"] = false
			w.expectMoves("v a2> [0] POLICY")
		}},
		{"changes the disk type", "a1 a1x b1 b1x", func(w *world) {
			w.disks["a1x"].ReportedType, w.disks["b1x"].AssignedType = "ssd", "ssd"
			v := w.volume("v", "a1 b1", 10)
			w.clone("c", v).Policy.DiskType = "ssd"
			w.expectFinal("v [a1 b1][0]; c [a1x b1x][0]")
		}},
		{"brings one replica into the volume's rack, or all", "a1 b1 c1 c2", func(w *world) {
			v := w.volume("v", "a1 b1", 10)
			v.Rack = "c"
			w.expectFinal("v [a1 c1][0]")
			v.Policy.Access = metapb.Policy_SAME_RACK
			w.expectFinal("v [c1 c2][0]")
		}},
	})
}

func TestTransfersPerDisk(t *testing.T) {
	for size, want := range map[int64]int{64: maxTransfers, 1: maxSmallTransfers} {
		w := newWorld(t, "")
		for _, id := range []string{"a1", "a2", "b1", "b2"} {
			w.addDisk(id, 100_000)
		}
		for i := range 200 {
			w.volume(fmt.Sprint(i), []string{"a1", "a2"}[i%2], size)
		}
		w.disks["a1"].Drained, w.disks["a2"].Drained = true, true
		if w.plan(); len(w.last.Active) != 2*want || len(w.last.Queued) != 200-2*want {
			t.Errorf("volumes of %d MiB: %d active and %d queued, want %d active", size, len(w.last.Active), len(w.last.Queued), 2*want)
		}
	}
}

func TestFamilyLargerThanACommand(t *testing.T) {
	t.Parallel()
	w := newWorld(t, "a1 a2 a3")
	v := w.volume("v", "a1", 60)
	for i := range metadata.MaxPlannedMoves + 10 {
		w.clone(fmt.Sprint(i), v)
	}
	w.disks["a1"].Drained = true
	if w.plan(); len(w.last.Changes.Moves) != metadata.MaxPlannedMoves {
		t.Fatalf("%d changes", len(w.last.Changes.Moves))
	}
	w.runUntilIdle()
	if used := w.measure().used; len(used) != 1 || used["a2"] != 60*mib {
		t.Fatalf("used bytes: %v", used)
	}
}

// A move in progress can change which replica is the right one to drop or replace.
func TestMovesNameTheVersionThatWasPlanned(t *testing.T) {
	for _, replicas := range []uint32{2, 3} {
		w := newWorld(t, "a1 a2 b1 c1")
		v := w.volume("v", "a1 a2 b1", 10)
		v.Policy.Replicas, v.Version = replicas, 7
		if w.plan(); w.last.Changes.Moves[0].Version != 7 {
			t.Errorf("planned %v", w.last.Changes)
		}
	}
}

func TestLargestCommandFits(t *testing.T) {
	id := volumeID(0).String()
	groups := slices.Repeat([]uint32{1<<17 - 1}, metadata.MaxPlannedExtentGroups/metadata.MaxPlannedMoves)
	move := &metapb.Move{FromDisk: id, ToDisk: id, ExtentGroups: groups, Reason: metapb.Move_RELIEF, Urgent: true, Bytes: block.MaxVolumeSize}
	var c command
	for c.add(&metapb.VolumeMove{VolumeId: id, Move: move, Version: 1 << 63}) {
	}
	if size := proto.Size(&metapb.PlanMoves{Moves: c.changes}); size > consensus.MaxCommand-1024 {
		t.Fatalf("the command has %d bytes", size)
	}
}

// Orphaned disks have no known rack. They neither share one, nor show that the volume's is missing.
func TestOrphanedDisksStartNoMoveForRacks(t *testing.T) {
	for _, home := range []string{"", "b"} {
		w := newWorld(t, "a1 b1 b2 c1 c2")
		w.volume("v", "a1 b1 c1", 10).Rack = home
		for _, id := range []string{"b1", "c1"} {
			w.disks[id].Node, w.disks[id].State = "", metapb.Disk_FAILED
		}
		w.expectMoves("")
	}
}
