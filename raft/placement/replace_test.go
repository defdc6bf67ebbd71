package placement

import (
	"errors"
	"slices"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// TestReplaceDisk starts with an extent group on the cluster's first disks. Names refer to nodes,
// each with one disk.
func TestReplaceDisk(t *testing.T) {
	six := []string{"a r1 1073741824", "b r2 1073741824", "c r3 1073741824", "d r1 1073741824", "e r2 1073741824", "f r3 1073741824"}
	for _, c := range []struct {
		name, drained, lost, down, full, out string
		nodes                                []string
		replicas                             uint32
		spread                               metapb.Policy_Spread
		want                                 string // nodes, or what the refusal says
	}{
		{name: "none leaves", want: "a b c"},
		{name: "in the rack of the one that leaves", drained: "b", want: "a e c"},
		{name: "one at a time", drained: "abc", want: "d b c"},
		{name: "first who is away", drained: "ac", lost: "b", down: "b", want: "a e c"},
		{name: "first who is out", drained: "ac", out: "c", want: "a b f"},
		{name: "not to one that leaves", drained: "b", lost: "e", want: "no disk in a rack"},
		{name: "not to one that is down", drained: "b", down: "e", want: "start node e"},
		{name: "not to one that is full", drained: "b", full: "e", want: "add disks to node e"},
		{name: "a whole rack is away", lost: "cf", down: "cf", want: "start node c or f, or add one; if node c will not return, run `gabion node drain c`"},
		{name: "a whole rack is given up", drained: "cf", down: "cf", full: "abde", want: "add disks to node d or e"},
		{name: "racks do not matter", lost: "cf", down: "cf", full: "d", spread: metapb.Policy_NODE, want: "a b e"},
		{name: "as many racks as there are", nodes: []string{"a r1 1073741824", "b r1 1073741824", "c r2 1073741824", "d r1 1073741824"}, drained: "c", want: "a b d"},
		{name: "no other node", nodes: six[:3], lost: "c", down: "c", want: "start node c"},
		{name: "no other node stays", nodes: six[:3], drained: "c", want: "there is no disk on a node without another replica: add a node"},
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
			run := &metapb.Run{Index: 7}
			for i, d := range all.Disks {
				d.Drained, d.Lost = strings.Contains(c.drained, d.Node), strings.Contains(c.lost, d.Node)
				all.Nodes[i].Up = !strings.Contains(c.down, d.Node)
				if strings.Contains(c.full, d.Node) {
					d.State, d.Available = metapb.Disk_FULL, 0
				}
				if i < int(c.replicas) {
					run.Disks = append(run.Disks, d.Id)
					m := &metapb.Member{DiskId: d.Id, State: metapb.Member_IN, AdmittedGeneration: 1}
					if strings.Contains(c.out, d.Node) && c.out != "" {
						m.State = metapb.Member_OUT
					}
					q.Members = append(q.Members, m)
				}
			}
			before := slices.Clone(run.Disks)
			next, err := all.ReplaceDisk(q, run)
			if err != nil {
				if !errors.Is(err, block.ErrNoSpace) || !strings.Contains(err.Error(), c.want) {
					t.Errorf("%v does not say %q", err, c.want)
				}
				return
			}
			var got []string
			for _, id := range next.Disks {
				got = append(got, all.disk(id).Node)
			}
			if strings.Join(got, " ") != c.want || next.Index != 7 || !slices.Equal(run.Disks, before) {
				t.Errorf("it is to be on %v, not on %s", got, c.want)
			}
		})
	}
}

// Repeated calls either empty the leaving disks or end in a refusal. Each result replaces one disk
// and uses no node twice.
func TestReplaceDiskEndsDrains(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		c := drawCluster(t, extent)
		for _, n := range c.Nodes {
			n.Up = true
		}
		q := Request{Policy: policy(rapid.Uint32Range(1, MaxReplicas).Draw(t, "replicas")), ExtentSize: extent, Runs: []block.RunIndex{3}, Near: c.Nodes[0].Name}
		placed, err := c.Place(q)
		if err != nil {
			return
		}
		for _, d := range c.Disks {
			d.Drained, d.Lost = rapid.IntRange(0, 2).Draw(t, "drained") == 0, rapid.IntRange(0, 4).Draw(t, "lost") == 0
		}
		for run, moves := placed[0], 0; ; moves++ {
			next, err := c.ReplaceDisk(q, run)
			if errors.Is(err, block.ErrNoSpace) {
				return
			}
			if err != nil || moves > len(run.Disks) {
				t.Fatalf("after %d moves: %v, %v", moves, next, err)
			}
			changed, nodes := 0, map[string]bool{}
			for i, id := range next.Disks {
				nodes[c.disk(id).Node] = true
				if id != run.Disks[i] {
					if changed++; !Leaves(c.disk(run.Disks[i])) || Leaves(c.disk(id)) {
						t.Fatalf("%v became %v", run, next)
					}
				}
			}
			if changed == 0 {
				if slices.ContainsFunc(run.Disks, func(id string) bool { return Leaves(c.disk(id)) }) {
					t.Fatalf("%v stays on a disk that leaves", run)
				}
				return
			}
			if changed > 1 || len(nodes) != len(next.Disks) {
				t.Fatalf("%v became %v", run, next)
			}
			run = next
		}
	})
}

// A leaving disk gets a new allocation only if writes would otherwise block.
func TestPlaceAvoidsWhatLeaves(t *testing.T) {
	c := cluster(1, "a r1 1073741824", "b r2 1073741824", "c r3 1073741824", "d r4 1073741824")
	c.Disks[2].Drained, c.Disks[3].Lost = true, true
	place := func() string {
		t.Helper()
		runs, err := c.Place(Request{Policy: policy(3), Runs: []block.RunIndex{0}, ExtentSize: 1 << 20, Near: "c"})
		if err != nil {
			t.Fatal(err)
		}
		var nodes []string
		for _, id := range runs[0].Disks {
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
	if left := c.Capacity(Promises{}, "", 3); left.Available != 1<<30 {
		t.Errorf("%d bytes are promised beside the disk that is drained", left.Available)
	}
}

// H55: a rebuild places no extent group on a full disk.
func TestRebuildFillsNoDisk(t *testing.T) {
	const gib = 1 << 30
	all := cluster(1, "a r1 1099511627776", "b r2 1099511627776", "c r3 1099511627776", "d r3 1099511627776")
	q := Request{Policy: policy(3), ExtentSize: gib, Near: "a", Generation: 1}
	run := &metapb.Run{Index: 7}
	for i, d := range all.Disks {
		all.Nodes[i].Up = i != 2
		if i < 3 {
			run.Disks = append(run.Disks, d.Id)
			q.Members = append(q.Members, &metapb.Member{DiskId: d.Id, State: metapb.Member_IN, AdmittedGeneration: 1})
		}
	}
	all.Disks[2].Lost = true
	all.Disks[3].Available = gib // of 1 TiB
	next, err := all.ReplaceDisk(q, run)
	if err == nil {
		t.Errorf("a run of 1 GiB goes to %s, which has 1 GiB left of 1 TiB", next.Disks[2])
	}
}
