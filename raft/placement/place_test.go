package placement

import (
	"encoding/binary"
	"fmt"
	"slices"
	"testing"

	"pgregory.net/rapid"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const extent = 64 << 20

// Placement keeps its guarantees in any cluster where placement is possible.
func TestPlaceKeepsRoomForProvisionedSpace(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		c := drawCluster(t, rapid.SampledFrom([]int64{1, extent, extent}).Draw(t, "least"))
		racks := map[string]string{}
		for _, n := range c.Nodes {
			n.Up = rapid.IntRange(0, 4).Draw(t, "up") > 0
			racks[n.Name] = n.Rack
		}
		for _, d := range c.Disks {
			d.State = metapb.Disk_State(rapid.SampledFrom([]int32{1, 1, 1, 1, 2, 3}).Draw(t, "state"))
		}
		p := policy(rapid.Uint32Range(1, MaxReplicas).Draw(t, "replicas"))
		p.Spread = rapid.SampledFrom([]metapb.Policy_Spread{metapb.Policy_RACK, metapb.Policy_NODE}).Draw(t, "spread")
		p.Access = rapid.SampledFrom([]metapb.Policy_Access{metapb.Policy_CLUSTER, metapb.Policy_SAME_RACK}).Draw(t, "access")
		q := Request{Volume: block.VolumeID{UUID: block.UUID{1}}, Policy: p, ExtentSize: extent, ExtentGroups: []block.GroupIndex{0, 1, 2, 77},
			Near: rapid.SampledFrom(c.Nodes).Draw(t, "near").Name}

		eligible := map[string]*metapb.Disk{}
		nodes, down, openRacks := map[string]bool{}, map[string]bool{}, map[string]bool{}
		for _, d := range c.Disks {
			up := slices.ContainsFunc(c.Nodes, func(n *metapb.Node) bool { return n.Name == d.Node && n.Up })
			here := p.Access == metapb.Policy_CLUSTER || racks[d.Node] == racks[q.Near]
			if !here || d.State != metapb.Disk_ONLINE || d.Available < extent {
				continue
			}
			if eligible[d.Id] = d; up {
				nodes[d.Node], openRacks[racks[d.Node]] = true, true
			} else {
				down[d.Node] = true
			}
		}
		groups, err := c.Place(q)
		if (err == nil) != (len(nodes) >= MinReplicas(int(p.Replicas)) && len(nodes)+len(down) >= int(p.Replicas)) {
			t.Fatalf("%d eligible nodes, and %d that are down, for %d replicas: %v", len(nodes), len(down), p.Replicas, err)
		}
		present := min(int(p.Replicas), len(nodes)) // replicas that get a live node; only the rest go elsewhere
		for i, group := range groups {
			usedNodes, usedRacks := map[string]bool{}, map[string]bool{}
			for at, id := range group.Disks {
				if eligible[id] == nil || nodes[eligible[id].Node] != (at < present) {
					t.Fatalf("run %v has copy %d on disk %s, and %d nodes are up", group, at, id, len(nodes))
				}
				if usedNodes[eligible[id].Node] = true; at < present {
					usedRacks[racks[eligible[id].Node]] = true
				}
			}
			if group.Index != uint32(q.ExtentGroups[i]) || len(group.Disks) != int(p.Replicas) || len(usedNodes) != int(p.Replicas) {
				t.Fatalf("run %v is not on %d nodes", group, p.Replicas)
			}
			if p.Spread == metapb.Policy_RACK && len(usedRacks) < min(present, len(openRacks)) {
				t.Fatalf("run %v is in %d of %d racks", group, len(usedRacks), len(openRacks))
			}
			first := eligible[group.Disks[0]].Node
			if nodes[q.Near] && first != q.Near || openRacks[racks[q.Near]] && racks[first] != racks[q.Near] {
				t.Fatalf("run %v starts at %s, not near %s", group, first, q.Near)
			}
		}
		if again, _ := c.Place(q); fmt.Sprint(again) != fmt.Sprint(groups) {
			t.Fatal("the same question has two answers")
		}
	})
}

// TestPlaceEvensOut fills equal disks to 60 % with volumes of several sizes. No disk deviates from
// the mean by more than 5 %, although each volume concentrates on few disks. Usage is refreshed
// after every batch.
func TestPlaceEvensOut(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		replicas := rapid.Uint32Range(1, 3).Draw(t, "replicas")
		racks := rapid.IntRange(int(replicas), 4).Draw(t, "racks")
		shape := rapid.SampledFrom([]struct{ nodes, disks int }{{racks * 2, 1}, {racks, 3}}).Draw(t, "shape")
		f := newFill(shape.nodes, racks, shape.disks, replicas)
		f.volume.UUID[3] = rapid.Byte().Draw(t, "volume")
		size := rapid.SampledFrom([]int{8, 100, 800, 1 << 30}).Draw(t, "runs of a volume")
		for f.used() < 0.6 {
			f.place(t, 8, size)
		}
		var sum, most, least int64
		least = 1 << 62
		for _, d := range f.Disks {
			used := (d.Capacity - d.Available) / extent
			sum, most, least = sum+used, max(most, used), min(least, used)
		}
		mean := float64(sum) / float64(len(f.Disks))
		if float64(most) > mean*1.05 || float64(least) < mean*0.95 {
			t.Fatalf("%d disks hold %d to %d runs, %.0f on average", len(f.Disks), least, most, mean)
		}
	})
}

// TestPlaceGathers: a volume that is small beside a disk uses a disk or two on
// each node and not every disk, also on a node that is down.
func TestPlaceGathers(t *testing.T) {
	f := newFill(3, 3, 12, 3)
	f.Nodes[1].Up = false
	volumes, replicas := 0, 0
	for ; f.used() < 0.6; volumes++ {
		for range 8 {
			f.place(t, 1, 8)
		}
		replicas += len(f.records)
	}
	if each := float64(replicas) / float64(volumes) / 3; each > 1.5 {
		t.Errorf("a volume of 8 runs has %.2f members on each node", each)
	}
}

// filling is a cluster of equal disks to which volumes are written in sequence.
type filling struct {
	Cluster
	byID     map[string]*metapb.Disk
	replicas uint32
	volume   block.VolumeID
	next     int // the volume's next extent group
	records  []*metapb.Replica
}

func newFill(nodes, racks, disks int, replicas uint32) *filling {
	f := &filling{byID: map[string]*metapb.Disk{}, replicas: replicas}
	for i := range nodes {
		name := fmt.Sprint("n", i)
		f.Nodes = append(f.Nodes, &metapb.Node{Name: name, Rack: fmt.Sprint("r", i%racks), Up: true})
		for range disks {
			d := disk(name, len(f.Disks), 1000*extent)
			f.Disks, f.byID[d.Id] = append(f.Disks, d), d
		}
	}
	return f
}

func (f *filling) used() float64 {
	var available, capacity int64
	for _, d := range f.Disks {
		available, capacity = available+d.Available, capacity+d.Capacity
	}
	return 1 - float64(available)/float64(capacity)
}

// place places the next extent groups, and starts a new volume after the given number.
func (f *filling) place(t interface{ Fatal(args ...any) }, groups, size int) {
	if f.next >= size {
		f.next, f.records = 0, nil
		binary.BigEndian.PutUint32(f.volume.UUID[8:], binary.BigEndian.Uint32(f.volume.UUID[8:])+1)
	}
	q := Request{Volume: f.volume, Policy: policy(f.replicas), ExtentSize: extent, Replicas: f.records}
	for range groups {
		q.ExtentGroups = append(q.ExtentGroups, block.GroupIndex(f.next))
		f.next++
	}
	placed, err := f.Place(q)
	if err != nil {
		t.Fatal(err)
	}
	for _, group := range placed {
		for _, id := range group.Disks {
			f.byID[id].Available -= extent
			if !slices.ContainsFunc(f.records, func(m *metapb.Replica) bool { return m.DiskId == id }) {
				f.records = append(f.records, &metapb.Replica{DiskId: id, State: metapb.Replica_IN})
			}
		}
	}
}

// A disk that is out, or unreachable from the primary, gets a new extent group only if no other
// disk can take the replica. It is still preferred to a disk whose node is down.
func TestPlaceAvoidsWhatIsBehind(t *testing.T) {
	c := cluster(1, "a r1 1073741824", "b r2 1073741824", "c r3 1073741824", "d r4 1073741824")
	late, last := c.Disks[1].Id, c.Disks[3].Id
	for _, m := range []*metapb.Replica{{DiskId: late, State: metapb.Replica_OUT, AdmittedGeneration: 2}, {DiskId: late, State: metapb.Replica_IN, AdmittedGeneration: 1}} {
		for _, up := range []bool{true, false} {
			c.Nodes[3].Up = up
			groups, err := c.Place(Request{Policy: policy(3), ExtentGroups: []block.GroupIndex{0, 1, 2, 3, 4, 5, 6, 7}, ExtentSize: 1 << 20, Near: "b",
				Replicas: []*metapb.Replica{m}, Generation: 2})
			if err != nil {
				t.Fatal(err)
			}
			for _, group := range groups {
				if slices.Contains(group.Disks, late) == up || slices.Contains(group.Disks, last) != up || group.Disks[0] == late {
					t.Errorf("%v, the last node up %t: %v", m, up, group)
				}
			}
		}
	}
}

// With constant usage figures, equally full disks get extent groups in proportion to their free
// space.
func TestPlaceFollowsTheWeights(t *testing.T) {
	c := Cluster{Nodes: []*metapb.Node{{Name: "n", Rack: "r", Up: true}}}
	for i, size := range []int64{1, 1, 3, 3} {
		c.Disks = append(c.Disks, disk("n", i, size*1000*extent))
	}
	count := map[string]int{}
	const asked = 4000
	for i := range block.GroupIndex(asked) {
		groups, err := c.Place(Request{Volume: block.VolumeID{UUID: block.UUID{9}}, Policy: policy(1), ExtentGroups: []block.GroupIndex{i}, ExtentSize: extent})
		if err != nil {
			t.Fatal(err)
		}
		count[groups[0].Disks[0]]++
	}
	for _, d := range c.Disks {
		if got, weight := float64(count[d.Id])/asked, float64(d.Capacity)/(8000*extent); got < weight*0.8 || got > weight*1.2 {
			t.Errorf("a disk with %.3f of the room got %.3f of the runs", weight, got)
		}
	}
}

// Every extent group is placed, however small the disks are, because allocation takes no space.
func TestPlaceHandlesWhatALargeBatchNeeds(t *testing.T) {
	c := cluster(1, fmt.Sprint("a r1 ", extent+1))
	q := Request{Policy: policy(1), ExtentSize: extent}
	for i := range block.GroupIndex(256) {
		q.ExtentGroups = append(q.ExtentGroups, i)
	}
	if groups, err := c.Place(q); err != nil || len(groups) != 256 {
		t.Fatal(len(groups), err)
	}
}
