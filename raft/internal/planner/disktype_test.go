package planner

import (
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
)

func (w *world) label(diskType, disks string) {
	for id := range strings.FieldsSeq(disks) {
		w.disks[id].ReportedType = diskType
	}
}

func (w *world) tally(v *testVolume) placement.TypeTally {
	tally := placement.TypeTally{}
	for _, g := range v.groups {
		for _, d := range g.disks {
			tally.Add(w.disks[d], 1)
		}
	}
	return tally
}

// typed runs a scenario in which the disks with the suffix h are HDDs, those with s are SSDs, those
// with u have no type, and the others are NVMe drives.
func typed(run func(*world)) func(*world) {
	return func(w *world) {
		for id := range w.disks {
			w.label(map[string]string{"": "nvme", "x": "nvme", "h": "hdd", "s": "ssd"}[id[2:]], id)
		}
		run(w)
	}
}

func TestDiskTypes(t *testing.T) {
	runScenarios(t, []scenario{
		{"balance ignores other types", "a1 b1 c1 a1h b1s c1u", typed(func(w *world) {
			for _, name := range []string{"v", "w", "x", "y"} {
				w.volume(name, "a1 b1 c1", 45, 45)
			}
			w.expectMoves("")
			w.addDisk("a2", 1000)
			w.label("nvme", "a2")
			w.expectFinal("v [a2 b1 c1][0 1]; w [a2 b1 c1][0 1]; x [a1 b1 c1][0 1]; y [a1 b1 c1][0 1]")
		})},
		{"a rebuild prefers a fuller disk of its type", "a1 b1 b2 b2h", typed(func(w *world) {
			w.volume("v", "a1 b1", 10)
			w.fillTo(850, "b2")
			w.lose("b1")
			w.expectFinal("v [a1 b2][0]")
		})},
		{"a rebuild divides a volume to keep its type", "a1 b1 b2 b2x b2h", typed(func(w *world) {
			w.volume("v", "a1 b1", 60, 60)
			w.fillTo(800, "b2 b2x")
			w.lose("b1")
			w.expectFinal("v [a1 b2x][0] [a1 b2][1]")
		})},
		{"a rebuild takes the next type, and returns", "a1 b1 b2 b2h b2s", typed(func(w *world) {
			w.volume("v", "a1 b1", 60, 60)
			w.fillTo(800, "b2")
			w.fillTo(100, "b2s")
			w.lose("b1")
			w.expectFinal("v [a1 b2s][0 1]")
			w.fillTo(770, "b2")
			w.expectFinal("v [a1 b2s][0 1]")
			w.fillTo(750, "b2")
			w.disks["b2"].Reflink = false
			w.expectFinal("v [a1 b2][0 1]")
		})},
		{"racks come before the type", "a1 a2 b1 b2h", typed(func(w *world) {
			w.volume("v", "a1 b1", 10)
			w.lose("b1")
			w.expectFinal("v [a1 b2h][0]")
		})},
		{"the fastest type wins", "a1 b1 c1 a1h b1h c1h", typed(func(w *world) {
			w.snapshot("s", w.volume("v", "a1h b1h c1", 10))
			w.expectFinal("v [a1 b1 c1][0]; s [a1 b1 c1][0]")
		})},
		{"relatives on the slower type follow", "a1 b1 a1h b1h", typed(func(w *world) {
			v := w.volume("v", "a1h b1h", 10)
			w.snapshot("s", v)
			w.clone("c", v)
			v.extend("a1 b1", 10)
			w.expectFinal("v [a1 b1][0 1]; s [a1 b1][0]; c [a1 b1][0]")
		})},
		{"of unknown speeds, the usual type wins", "a1 b1 a1h b1h", func(w *world) {
			w.label("gold", "a1 b1")
			w.label("bronze", "a1h b1h")
			w.volume("v", "a1h b1h", 10).extend("a1 b1", 10, 10)
			w.expectFinal("v [a1 b1][0 1 2]")
		}},
		{"a disk without a type mixes nothing", "a1 b1 b1u", typed(func(w *world) {
			w.volume("v", "a1 b1u", 10)
			w.expectMoves("")
		})},
		{"relief slows a volume down only if a write waits", "a1 a1h", typed(func(w *world) {
			v := w.volume("v", "a1", 60)
			w.fillTo(950, "a1")
			w.expectMoves("")
			w.wait(v, "a1", 0)
			w.expectRemedy("MOVE", "v a1>a1h [0] RELIEF!")
		})},
		{"relief may speed a volume up", "a1 a1h", typed(func(w *world) {
			w.volume("v", "a1h", 60)
			w.fillTo(950, "a1h")
			w.expectFinal("v [a1][0]")
		})},
		{"a rebuild displaces a volume to another type", "a1 b1 b2 b2h", typed(func(w *world) {
			w.volume("v", "a1 b1", 60).Policy.DiskType = "nvme"
			w.volume("w", "b2", 60, 60)
			w.fillTo(870, "a1")
			w.fillTo(970, "b2")
			w.lose("b1")
			w.expectFinal("v [a1 b2][0]; w [b2h][0 1]")
		})},
		{"neither a consumer nor a rack draws a replica to another type", "a1 b1h", typed(func(w *world) {
			w.consume(w.volume("v", "a1", 10), "b1")
			w.volume("w", "a1", 10).Rack = "b"
			if w.expectMoves(""); w.last.Problems != nil {
				w.t.Errorf("problems: %v", w.last.Problems)
			}
		})},
		{"the slow replica is dropped", "a1h b1", typed(func(w *world) {
			w.volume("v", "a1h b1", 10).Policy.Replicas = 1
			w.expectFinal("v [b1][0]")
		})},
		{"a type blocks a rebuild", "a1 b1 b2h b2u", typed(func(w *world) {
			w.volume("v", "a1 b1", 10).Policy.DiskType = "nvme"
			w.disks["b2h"].Capacity *= 4
			w.lose("b1")
			w.expectBlocked("`gabion disk set b2u --type nvme`")
			w.expectBlocked("`gabion volume set v --type any`")
			w.fillTo(3990, "b2h")
			w.fillTo(990, "b2u")
			if w.plan(); strings.Contains(w.last.Problems[0].Advice(), "gabion") {
				w.t.Errorf("no disk has room, but: %s", w.last.Problems[0].Advice())
			}
		})},
	})
}

func TestConvergesWithSeveralTypes(t *testing.T) {
	t.Parallel()
	forSeeds(t, func(t *testing.T, random *rand.Rand) {
		w := untidy(t, random, random.IntN(3) > 0)
		types := pick(random, [][]string{{"nvme", "hdd"}, {"nvme", "ssd", "hdd", ""}, {"gold", "bronze"}, {"gold", "ssd", "hdd", ""}})
		for _, id := range slices.Sorted(maps.Keys(w.disks)) {
			w.label(pick(random, types), id)
		}
		for _, v := range w.volumes {
			if random.IntN(6) == 0 {
				w.consume(v, pick(random, slices.Sorted(maps.Keys(w.nodes))))
			}
		}
		w.converge()
	})
}

// Each node has an NVMe drive with ample room, and gains an empty disk of another type.
func TestNoVolumeLeavesATypeThatHasRoom(t *testing.T) {
	t.Parallel()
	forSeeds(t, func(t *testing.T, random *rand.Rand) {
		w := untidy(t, random, true)
		for _, id := range slices.Sorted(maps.Keys(w.disks)) {
			w.label("nvme", id)
			w.addDisk(id[:2]+"h", 1_000_000)
			w.label(pick(random, []string{"hdd", "ssd", "gold", ""}), id[:2]+"h")
		}
		for _, rack := range []string{"a", "b", "c"} {
			for _, node := range []string{"4", "5", "6"} {
				w.addDisk(rack+node, 10_000)
				w.label("nvme", rack+node)
				w.fillTo(4000, rack+node)
			}
		}
		w.runUntilIdle(func() {
			for _, v := range w.volumes {
				if to := w.disks[v.move.GetToDisk()]; to != nil && to.ReportedType != "nvme" {
					t.Fatalf("volume %s leaves its type: %v", v.Name, v.move)
				}
			}
		})
	})
}

func TestMixedVolumesReturnToTheirFastestType(t *testing.T) {
	t.Parallel()
	forSeeds(t, func(t *testing.T, random *rand.Rand) {
		w := untidy(t, random, false)
		for _, id := range slices.Sorted(maps.Keys(w.disks)) {
			w.label(pick(random, []string{"nvme", "hdd"}), id)
		}
		for _, node := range strings.Fields("a4 a5 a6 b4 b5 b6 c4 c5 c6") {
			w.addDisk(node, 10_000)
			w.label("nvme", node)
			w.addDisk(node+"h", 10_000)
			w.label("hdd", node+"h")
		}
		own := map[*testVolume]string{}
		for _, v := range w.volumes {
			v.Policy.Replicas, v.Policy.Spread = uint32(len(v.groups[0].disks)), metapb.Policy_NODE
			if !slices.ContainsFunc(v.groups, func(g testGroup) bool {
				return !slices.ContainsFunc(g.disks, func(d string) bool { return !v.out[d] })
			}) {
				own[v] = w.tally(v).Own()
			}
		}
		w.converge()
		for v, want := range own {
			for relative, faster := range own {
				if relative.family == v.family && faster == "nvme" {
					want = faster
				}
			}
			if got := w.tally(v); len(got) > 1 || got.Own() != want {
				t.Errorf("volume %s is on %v, want %s", v.Name, got, want)
			}
		}
	})
}
