package placement

import (
	"errors"
	"slices"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// Letters name nodes with one disk each: a and d are in one rack, b and e in the next, c and f in
// the third.
func TestPlaceKeepsTheReplicaSet(t *testing.T) {
	const size = 1 << 30
	for _, c := range []struct {
		name, sets                                 string
		half, high, full, down, out, cordoned, hdd string
		want                                       string // empty: no space
	}{
		{name: "beside emptier disks", sets: "abc", half: "abc", want: "abc"},
		{name: "replaces one disk", sets: "abc", high: "b", half: "ac", want: "ace"},
		{name: "stays on the new set", sets: "abc aec", half: "b", want: "ace"},
		{name: "does not mix sets", sets: "abc def", high: "a", half: "def", want: "def"},
		{name: "rack spread outranks the mark", sets: "abc", high: "be", want: "abc"},
		{name: "one member is down", sets: "abc", down: "c", want: "abc"},
		{name: "one member is out", sets: "abc", out: "c", want: "abc"},
		{name: "two are out", sets: "abc", out: "bc", want: "abf"},
		{name: "two are down and cannot be marked out", sets: "abc", down: "bc", want: "aef"},
		{name: "a cordon", sets: "abc", cordoned: "a", want: "bcd"},
		{name: "a cordon blocks no write", sets: "abc", cordoned: "abcdef", want: "abc"},
		{name: "cordoned nodes make up the minimum", sets: "abc", cordoned: "ab", down: "cdef", want: "abc"},
		{name: "another disk type", sets: "abc", hdd: "ab", want: "cde"},
		{name: "one full disk", sets: "abc", full: "cdef", want: "abc"},
		{name: "a full disk that may not be marked out", sets: "abc", full: "cdef", high: "a"},
		{name: "a full disk that is out", sets: "abc", full: "cdef", high: "a", out: "c", want: "abc"},
		{name: "two full disks", sets: "abc", full: "bcdef"},
	} {
		t.Run(c.name, func(t *testing.T) {
			all := cluster(1, "a r1 1", "b r2 1", "c r3 1", "d r1 1", "e r2 1", "f r3 1")
			q := Request{Policy: policy(3), ExtentGroups: []block.GroupIndex{4, 5}, ExtentSize: extent, Near: "a", AllowFull: true}
			q.Policy.DiskType = "ssd"
			for i, d := range all.Disks {
				is := func(names string) bool { return strings.Contains(names, d.Node) }
				all.Nodes[i].Up, all.Nodes[i].Cordoned = !is(c.down), is(c.cordoned)
				d.Capacity, d.Available, d.ReportedType = size, size, "ssd"
				switch {
				case is(c.half):
					d.Available = size / 2
				case is(c.high):
					d.Available = size / 12
				case is(c.full):
					d.Available, d.State = 0, metapb.Disk_FULL
				case is(c.hdd):
					d.AssignedType = "hdd"
				}
				if is(c.out) {
					q.Replicas = append(q.Replicas, &metapb.Replica{DiskId: d.Id, State: metapb.Replica_OUT})
				}
			}
			for names := range strings.FieldsSeq(c.sets) {
				var set []string
				for _, name := range names {
					set = append(set, all.Disks[name-'a'].Id)
				}
				q.Sets = append(q.Sets, set)
			}
			groups, err := all.Place(q)
			if c.want == "" && !errors.Is(err, block.ErrNoSpace) || c.want != "" && err != nil {
				t.Fatalf("placed %v: %v", groups, err)
			}
			for _, group := range groups {
				var nodes []string
				for _, id := range group.Disks {
					nodes = append(nodes, all.disk(id).Node)
				}
				slices.Sort(nodes)
				if got := strings.Join(nodes, ""); got != c.want {
					t.Errorf("extent group %d is on %s, want %s", group.Index, got, c.want)
				}
			}
		})
	}
}

func TestGrowthCountsForTheWholeFileSystem(t *testing.T) {
	c := newFill(1, 1, 3, 1).Cluster
	c.Disks[0].FileSystem, c.Disks[1].FileSystem = "shared", "shared"
	c.Disks[2].Available -= 100 * extent
	groups, err := c.Place(Request{Policy: policy(1), ExtentGroups: []block.GroupIndex{0}, Growth: map[string]int64{c.Disks[0].Id: 200 * extent}})
	if err != nil || groups[0].Disks[0] != c.Disks[2].Id {
		t.Errorf("placed %v, want disk %s: %v", groups, c.Disks[2].Id, err)
	}
}
