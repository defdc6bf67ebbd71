package placement

import (
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// TestCanReplace starts with an extent group on the cluster's first disks. Names refer to nodes,
// each with one disk.
func TestCanReplace(t *testing.T) {
	six := []string{"a r1 1073741824", "b r2 1073741824", "c r3 1073741824", "d r1 1073741824", "e r2 1073741824", "f r3 1073741824"}
	for _, c := range []struct {
		name, drained, lost, down, full, out string
		nodes                                []string
		replicas                             uint32
		spread                               metapb.Policy_Spread
		want                                 string // the nodes that could each take the replica
	}{
		{name: "none leaves", want: "abcdef"},
		{name: "in the rack of the one that leaves", drained: "b", want: "e"},
		{name: "one at a time", drained: "abc", want: "d"},
		{name: "first who is away", drained: "ac", lost: "b", down: "b", want: "e"},
		{name: "first who is out", drained: "ac", out: "c", want: "f"},
		{name: "not to one that leaves", drained: "b", lost: "e"},
		{name: "not to one that is down", drained: "b", down: "e"},
		{name: "not to one that is full", drained: "b", full: "e"},
		{name: "a whole rack is away", lost: "cf", down: "cf"},
		{name: "a whole rack is given up", drained: "cf", down: "cf", want: "de"},
		{name: "and the others are full", drained: "cf", down: "cf", full: "abde"},
		{name: "racks do not matter", lost: "cf", down: "cf", full: "d", spread: metapb.Policy_NODE, want: "e"},
		{name: "as many racks as there are", nodes: []string{"a r1 1073741824", "b r1 1073741824", "c r2 1073741824", "d r1 1073741824"}, drained: "c", want: "d"},
		{name: "no other node", nodes: six[:3], lost: "c", down: "c"},
		{name: "no other node stays", nodes: six[:3], drained: "c"},
		{name: "one copy", replicas: 1, drained: "a", full: "bcde", want: "f"},
	} {
		t.Run(c.name, func(t *testing.T) {
			if c.nodes == nil {
				c.nodes = six
			}
			if c.replicas == 0 {
				c.replicas = 3
			}
			all := cluster(1, c.nodes...)
			q := Request{Policy: policy(c.replicas), ExtentSize: 1 << 20, Near: "a", Generation: 1}
			if c.spread != 0 {
				q.Policy.Spread = c.spread
			}
			group := &metapb.ExtentGroup{Index: 7}
			for i, d := range all.Disks {
				d.Drained, d.Lost = strings.Contains(c.drained, d.Node), strings.Contains(c.lost, d.Node)
				all.Nodes[i].Up = !strings.Contains(c.down, d.Node)
				if strings.Contains(c.full, d.Node) {
					d.State, d.Available = metapb.Disk_FULL, 0
				}
				if i < int(c.replicas) {
					group.Disks = append(group.Disks, d.Id)
					m := &metapb.Replica{DiskId: d.Id, State: metapb.Replica_IN, AdmittedGeneration: 1}
					if strings.Contains(c.out, d.Node) && c.out != "" {
						m.State = metapb.Replica_OUT
					}
					q.Replicas = append(q.Replicas, m)
				}
			}
			if got := targets(all, q, group); got != c.want || all.CanReplace(q, group) != (c.want != "") {
				t.Errorf("it can move to %q, want %q", got, c.want)
			}
		})
	}
}

// targets returns the nodes whose disk lets CanReplace succeed when no other disk has room.
func targets(c Cluster, q Request, group *metapb.ExtentGroup) (nodes string) {
	for _, only := range c.Disks {
		alone := c
		alone.Disks = nil
		for _, d := range c.Disks {
			if d != only {
				d = proto.CloneOf(d)
				d.Available = 0
			}
			alone.Disks = append(alone.Disks, d)
		}
		if alone.CanReplace(q, group) {
			nodes += only.Node
		}
	}
	return nodes
}

// A leaving disk gets a new allocation only if writes would otherwise block.
func TestPlaceAvoidsWhatLeaves(t *testing.T) {
	c := cluster(1, "a r1 1073741824", "b r2 1073741824", "c r3 1073741824", "d r4 1073741824")
	c.Disks[2].Drained, c.Disks[3].Lost = true, true
	place := func() string {
		t.Helper()
		groups, err := c.Place(Request{Policy: policy(3), ExtentGroups: []block.GroupIndex{0}, ExtentSize: 1 << 20, Near: "c"})
		if err != nil {
			t.Fatal(err)
		}
		var nodes []string
		for _, id := range groups[0].Disks {
			nodes = append(nodes, c.disk(id).Node)
		}
		slices.Sort(nodes)
		return strings.Join(nodes, "")
	}
	c.Nodes[3].Up = false
	if got := place(); got != "abc" {
		t.Errorf("placed on %s", got)
	}
	c.Disks[3].Lost = false
	if got := place(); got != "abd" {
		t.Errorf("placed on %s though d may come back", got)
	}
	if left := c.Capacity(Provisioned{}, "", 3); left.Available != 1<<30 {
		t.Errorf("%d bytes are promised beside the disk that is drained", left.Available)
	}
}

// H55: a rebuild places no extent group on a full disk.
func TestRebuildFillsNoDisk(t *testing.T) {
	const gib = 1 << 30
	all := cluster(1, "a r1 1099511627776", "b r2 1099511627776", "c r3 1099511627776", "d r3 1099511627776")
	q := Request{Policy: policy(3), ExtentSize: gib, Near: "a", Generation: 1}
	group := &metapb.ExtentGroup{Index: 7}
	for i, d := range all.Disks {
		all.Nodes[i].Up = i != 2
		if i < 3 {
			group.Disks = append(group.Disks, d.Id)
			q.Replicas = append(q.Replicas, &metapb.Replica{DiskId: d.Id, State: metapb.Replica_IN, AdmittedGeneration: 1})
		}
	}
	all.Disks[2].Lost = true
	all.Disks[3].Available = gib // of 1 TiB
	if all.CanReplace(q, group) {
		t.Error("a run of 1 GiB goes to a disk that has 1 GiB left of 1 TiB")
	}
}
