package placement

import (
	"slices"
	"testing"

	"pgregory.net/rapid"

	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

// Impairments refuse no allocation, and an impaired disk is used only when no healthy one is left.
func TestImpairedDisksComeLast(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		c := drawCluster(t, extent)
		q := Request{
			Policy: policy(rapid.Uint32Range(1, MaxReplicas).Draw(t, "replicas")), ExtentSize: extent,
			Runs: []block.RunIndex{0}, Near: rapid.SampledFrom(c.Nodes).Draw(t, "near").Name,
		}
		_, before := c.Place(q)
		healthy := map[string]bool{} // by node
		for _, d := range c.Disks {
			if d.Impairment = metapb.Disk_Impairment(max(0, rapid.Int32Range(-3, 4).Draw(t, "impairment"))); !d.Impaired() {
				healthy[d.Node] = true
			}
		}
		runs, err := c.Place(q)
		if (err == nil) != (before == nil) {
			t.Fatalf("without impairments: %v; with them: %v", before, err)
		}
		for _, run := range runs {
			good := slices.DeleteFunc(slices.Clone(run.Disks), func(id string) bool { return c.disk(id).Impaired() })
			if len(good) != min(len(run.Disks), len(healthy)) {
				t.Fatalf("%d of %v are healthy, and %d nodes have a healthy disk", len(good), run.Disks, len(healthy))
			}
		}
	})
}
