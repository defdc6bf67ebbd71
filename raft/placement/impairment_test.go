package placement

import (
	"slices"
	"testing"

	"pgregory.net/rapid"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// Impairments refuse no allocation, and an impaired disk is used only when no healthy one is left.
func TestImpairedDisksComeLast(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		c := drawCluster(t, extent)
		q := Request{
			Policy: policy(rapid.Uint32Range(1, MaxReplicas).Draw(t, "replicas")), ExtentSize: extent,
			ExtentGroups: []block.GroupIndex{0}, Near: rapid.SampledFrom(c.Nodes).Draw(t, "near").Name,
		}
		_, before := c.Place(q)
		healthy := map[string]bool{} // by node
		for _, d := range c.Disks {
			if d.Impairment = metapb.Disk_Impairment(max(0, rapid.Int32Range(-3, 4).Draw(t, "impairment"))); !d.Impaired() {
				healthy[d.Node] = true
			}
		}
		groups, err := c.Place(q)
		if (err == nil) != (before == nil) {
			t.Fatalf("without impairments: %v; with them: %v", before, err)
		}
		for _, group := range groups {
			good := slices.DeleteFunc(slices.Clone(group.Disks), func(id string) bool { return c.disk(id).Impaired() })
			if len(good) != min(len(group.Disks), len(healthy)) {
				t.Fatalf("%d of %v are healthy, and %d nodes have a healthy disk", len(good), group.Disks, len(healthy))
			}
		}
	})
}

// The only disk that is up is already chosen, so the other replicas go to the hung disks.
func TestPlaceWithOneDiskThatIsNotHung(t *testing.T) {
	c := cluster(1, "a r1 1073741824", "b r2 1073741824", "c r3 1073741824")
	c.Disks[1].Impairment, c.Disks[2].Impairment = metapb.Disk_HUNG, metapb.Disk_HUNG
	groups, err := c.Place(Request{Policy: policy(3), ExtentSize: extent, ExtentGroups: []block.GroupIndex{0}, Near: "a"})
	if err != nil || len(groups) != 1 || len(groups[0].Disks) != 3 || groups[0].Disks[0] != c.Disks[0].Id {
		t.Fatalf("Place = %v, %v; want three disks, the healthy one first", groups, err)
	}
}
