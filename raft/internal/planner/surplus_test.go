package planner

import (
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/raft/metapb"
)

func TestSurplusReplica(t *testing.T) {
	list := []scenario{
		{"two are down, but not out", "a1 b1 c1", func(w *world) {
			w.volume("v", "a1 b1 c1", 10).Policy.Replicas = 1
			w.nodes["b1"].Up, w.nodes["c1"].Up = false, false
			w.expectBlocked("dropped only while")
		}},
		{"the second rack is given up", "a1 a2 b1", func(w *world) {
			w.volume("v", "a1 a2 b1", 10).Policy.Replicas = 2
			w.disks["b1"].Drained = true
			w.expectMoves("v b1> [0] DRAIN")
		}},
	}
	for _, c := range []struct {
		name, cluster, on string
		wanted            uint32
		spread            metapb.Policy_Spread
		out, lost, move   string
	}{
		{"all are in sync", "a1 b1 c1", "a1 b1 c1", 2, metapb.Policy_RACK, "", "", "v c1> [0] POLICY"},
		{"one is out", "a1 b1 c1", "a1 b1 c1", 2, metapb.Policy_RACK, "b1", "", "v b1> [0] POLICY"},
		{"too few are in sync", "a1 b1 c1", "a1 b1 c1", 2, metapb.Policy_RACK, "b1 c1", "", ""},
		{"a needed rack is out", "a1 a2 b1", "a1 a2 b1", 2, metapb.Policy_RACK, "b1", "", ""},
		{"that rack is lost", "a1 a2 b1 b2", "a1 a2 b1", 2, metapb.Policy_RACK, "b1", "b1", "v b1> [0] REBUILD"},
		{"the policy ignores racks", "a1 a2 b1", "a1 a2 b1", 2, metapb.Policy_NODE, "b1", "", "v b1> [0] POLICY"},
		{"one replica needs one rack", "a1 a2 b1", "a1 a2 b1", 1, metapb.Policy_RACK, "b1", "", "v b1> [0] POLICY"},
	} {
		list = append(list, scenario{c.name, c.cluster, func(w *world) {
			v := w.volume("v", c.on, 10)
			v.Policy.Replicas, v.Policy.Spread = c.wanted, c.spread
			for disk := range strings.FieldsSeq(c.out) {
				v.out[disk], w.disks[disk].Lost = true, disk == c.lost
			}
			if c.move == "" {
				w.expectBlocked("dropped only while")
			} else {
				w.expectMoves(c.move)
			}
		}})
	}
	runScenarios(t, list)
}

// A primary holds a drop for as long as the replica may have the last copy of a block.
func TestHeldDropDelaysNoCopy(t *testing.T) {
	var list []scenario
	for move, change := range map[string]func(*world, *testVolume){
		"v d1>c1 [1] REBUILD": func(w *world, _ *testVolume) { w.lose("d1") },
		"v d1>c1 [1] DRAIN":   func(w *world, _ *testVolume) { w.disks["d1"].Drained = true },
		"v >c1 [2] POLICY":    func(_ *world, v *testVolume) { v.extend("b1", 10) },
	} {
		for name, deletion := range map[string]*metapb.Deletion{"live ": nil, "deleted ": {}} {
			list = append(list, scenario{name + move, "a1 b1 c1 d1", func(w *world) {
				v := w.volume("v", "a1 b1 c1", 10).extend("b1 d1", 10)
				v.Policy.Replicas, v.Deletion = 2, deletion
				w.lose("a1")
				w.expectMoves("v a1> [0] REBUILD")
				change(w, v)
				w.expectMoves(move)
				w.expectMoves(move)
				w.advance(v)
				w.expectMoves("v a1> [0] REBUILD")
			}})
		}
	}
	runScenarios(t, list)
}
