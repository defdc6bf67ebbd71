package planner

import (
	"fmt"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/internal/space"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func (w *world) deleted(name, disks string, sizes ...int64) *testVolume {
	v := w.volume(name, disks, sizes...)
	v.Deletion = &metapb.Deletion{}
	return v
}

// addAccount gives the planner the world's deleted volumes and reservations.
func (w *world) addAccount(o *Observed) {
	o.Retained = func(id block.VolumeID) bool { return w.volumes[position(id)].Deletion != nil }
	o.Reclaimable = o.Retained
	o.Loss = func(d *metapb.Disk, _ int64) space.Kind { return w.losses[d.Id] }
	o.Freeing = func(d *metapb.Disk) bool { return d.Id == w.freeing }
	o.Spare = func(d *metapb.Disk) int64 { return w.spare[d.Id] * mib }
	o.Held = func(_, disk string) int64 { return w.firm[disk] * mib }
	o.Balance = func(d *metapb.Disk) space.Balance {
		b := space.Balance{Reserved: (w.reserved[d.Id] + w.firm[d.Id]) * mib, Firm: w.firm[d.Id] * mib}
		for _, v := range w.volumes {
			if v.Deletion != nil {
				used, _ := o.Usage(v.Id, d.Id)
				b.Reclaimable += used
			}
		}
		return b
	}
}

// expectShortages compares the MiB that disks may keep, in a round that moves nothing.
func (w *world) expectShortages(want string) {
	w.t.Helper()
	w.expectMoves("")
	got := map[string]int64{}
	for disk, used := range w.last.Shortages {
		got[disk] = used / mib
	}
	if fmt.Sprint(got) != "map["+want+"]" {
		w.t.Errorf("the shortages are %v, want %s", got, want)
	}
}

func TestReclaimableSpace(t *testing.T) {
	runScenarios(t, []scenario{
		{"a rebuild asks for it", "a1 b1 c1", func(w *world) {
			w.volume("v", "a1 b1", 60)
			w.deleted("old", "c1", times(15, 64)...)
			w.lose("a1")
			w.expectShortages("c1:920")
		}},
		{"a rebuild spares a last copy", "a1 b1 c1 d1", func(w *world) {
			w.volume("v", "a1 b1", 60)
			w.deleted("last", "c1", times(15, 62)...)
			w.deleted("surplus", "d1", times(15, 64)...)
			w.losses = map[string]space.Kind{"c1": space.LastReplica, "d1": space.SurplusReplica}
			w.lose("a1")
			w.expectShortages("d1:920")
		}},
		{"one volume of a family asks for it", "a1 b1 c1", func(w *world) {
			w.clone("copy", w.volume("v", "a1 b1", 60)).overwrite(0)
			w.deleted("old", "c1", 64)
			w.fillTo(960, "b1 c1")
			w.lose("a1")
			w.expectShortages("c1:920")
		}},
		{"a rebuild prefers free space", "a1 b1 c1 d1", func(w *world) {
			w.volume("v", "a1 b1", 60)
			w.deleted("old", "c1", times(15, 64)...)
			w.fillTo(850, "d1")
			w.lose("a1")
			w.expectMoves("v a1>d1 [0] REBUILD")
		}},
		{"a stop asks for it, and leaves deleted volumes behind", "a1 b1", func(w *world) {
			w.volume("v", "a1", 60)
			w.deleted("small", "a1", 1)
			w.deleted("old", "b1", times(14, 62)...)
			w.depart("a1", metapb.Departure_STOPPING)
			w.expectShortages("b1:840")
			w.paused = true
			w.expectShortages("")
		}},
		{"a stop that cannot finish does not", "a1 b1", func(w *world) {
			w.volume("v", "a1", 60, 60)
			w.deleted("old", "b1", 64)
			w.fillTo(880, "b1")
			w.depart("a1", metapb.Departure_STOPPING)
			w.expectShortages("")
		}},
		{"too little is not asked for", "a1 b1", func(w *world) {
			w.volume("v", "a1", 60)
			w.deleted("old", "b1", 10)
			w.fillTo(950, "b1")
			w.disks["a1"].Drained = true
			w.expectShortages("")
			w.expectBlocked("enough free space")
		}},
		{"it causes neither relief nor balance", "a1 b1", func(w *world) {
			w.volume("v", "a1", 60)
			w.deleted("old", "a1", times(14, 64)...)
			w.expectShortages("")
		}},
	})
}

func TestMovesAndDeletedVolumes(t *testing.T) {
	runScenarios(t, []scenario{
		{"a return to the volume's rack asks for it", "a1 b1", func(w *world) {
			w.volume("v", "a1", 60, 60).Rack = "b"
			w.deleted("old", "b1", times(13, 62)...)
			w.expectShortages("b1:760")
		}},
	})
}

func TestMovesBesideOtherWork(t *testing.T) {
	runScenarios(t, []scenario{
		{"a restore keeps its disks until it has finished", "a1 b1", func(w *world) {
			v := w.volume("v", "a1", 60)
			v.Rack, v.Load = "b", &metapb.Load{Origin: "a backup"}
			w.expectMoves("")
			v.Load = nil
			w.expectMoves("v a1>b1 [0] POLICY")
		}},
		{"a rebuild continues on a target that it fills", "a1 b1 c1", func(w *world) {
			w.volume("v", "a1 b1", 60)
			old := w.deleted("old", "c1", 64)
			w.lose("a1")
			w.expectMoves("v a1>c1 [0] REBUILD")
			w.fillTo(1001, "c1")
			if w.plan(); len(w.last.History.overflows) > 0 {
				w.t.Error("deleted data has cancelled the rebuild")
			}
			old.Deletion = nil
			if w.plan(); len(w.last.History.overflows) == 0 {
				w.t.Error("live data has not cancelled the rebuild")
			}
		}},
		{"relief asks for it only if a restore cannot finish", "a1 b1", func(w *world) {
			w.volume("v", "a1", 60)
			w.deleted("old", "b1", times(14, 64)...)
			w.fillTo(970, "a1")
			w.firm = map[string]int64{"a1": 10}
			w.expectShortages("")
			w.firm["a1"] = 11
			w.expectShortages("b1:820")
		}},
		{"a rebuild needs room for the rest of a restore", "a1 b1 c1", func(w *world) {
			w.volume("v", "a1 b1", 10).Load = &metapb.Load{Origin: "a backup"}
			w.fillTo(950, "c1")
			w.firm = map[string]int64{"b1": 21}
			w.lose("a1")
			w.expectBlocked("enough free space")
			w.firm["b1"] = 20
			w.expectMoves("v a1>c1 [0] REBUILD")
			w.firm["b1"] = 51
			w.expectMoves("")
		}},
		{"a rebuild leaves a restore its space", "a1 b1 c1", func(w *world) {
			w.volume("v", "a1 b1", 60)
			w.firm = map[string]int64{"c1": 950}
			w.lose("a1")
			w.expectBlocked("enough free space")
			w.firm["c1"] = 900
			w.expectMoves("v a1>c1 [0] REBUILD")
		}},
		{"only a drain takes a preallocation's space", "a1 b1", func(w *world) {
			w.volume("v", "a1", 60)
			w.reserved = map[string]int64{"b1": 950}
			w.depart("a1", metapb.Departure_STOPPING)
			w.expectBlocked("enough free space")
			w.disks["a1"].Drained = true
			w.expectMoves("v a1>b1 [0] DRAIN")
		}},
	})
}
