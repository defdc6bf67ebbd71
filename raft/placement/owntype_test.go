package placement

import (
	"slices"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// A disk is written "node:type". A node's first letter is its rack. The suffix ! fills a disk beyond
// the high-water mark, and * puts it into the volume's replica set.
func TestPlaceKeepsToOneType(t *testing.T) {
	const size, hdds = 1 << 30, " a:hdd b:hdd c:hdd"
	for _, c := range []struct {
		name, disks, down, rack, consumer string
		want                              string
	}{
		{name: "the fastest", disks: "a:nvme b:nvme c:nvme a:ssd b:ssd c:ssd" + hdds, want: "nvme nvme nvme"},
		{name: "that has room", disks: "a:nvme b:nvme c:nvme! a:ssd b:ssd c:ssd" + hdds, want: "ssd ssd ssd"},
		{name: "and the nodes", disks: "a:nvme a:nvme b:nvme" + hdds, want: "hdd hdd hdd"},
		{name: "and the racks", disks: "a:nvme a2:nvme b:nvme" + hdds, want: "hdd hdd hdd"},
		{name: "a restart changes no type", disks: "a:nvme b:nvme c:nvme" + hdds, down: "c", want: "nvme nvme nvme"},
		{name: "another name comes before hdd", disks: "a:gold b:gold c:gold" + hdds, want: "gold gold gold"},
		{name: "no type comes after ssd", disks: "a: b: c: a:ssd b:ssd c:ssd", want: "ssd ssd ssd"},
		{name: "the volume's rack", disks: "a:nvme b:nvme c:nvme d:hdd" + hdds, rack: "d", want: "hdd hdd hdd"},
		{name: "the consumer's node", disks: "a:nvme b:nvme c:nvme a2:hdd" + hdds, consumer: "a2", want: "hdd hdd hdd"},
		{name: "no type suffices", disks: "a:nvme b:ssd b:hdd c:hdd", want: "hdd nvme ssd"},
		{name: "a slow volume stays slow", disks: "a:hdd* b:hdd* c:hdd*! c:nvme c:hdd", want: "hdd hdd hdd"},
		{name: "a fast one stays fast", disks: "a:nvme* b:nvme* c:nvme*! c:nvme" + hdds, want: "nvme nvme nvme"},
		{name: "until its type is full", disks: "a:nvme* b:nvme* c:nvme*! c:ssd" + hdds, want: "nvme nvme ssd"},
	} {
		t.Run(c.name, func(t *testing.T) {
			var all Cluster
			q, tally := Request{Policy: policy(3), ExtentGroups: []block.GroupIndex{1}, ExtentSize: extent, Rack: c.rack, Near: c.consumer}, TypeTally{}
			if c.consumer != "" {
				q.Policy.Locality = metapb.Policy_CONSUMER
			}
			var set []string
			for i, text := range strings.Fields(c.disks) {
				node, diskType, _ := strings.Cut(strings.TrimRight(text, "*!"), ":")
				if !slices.ContainsFunc(all.Nodes, func(n *metapb.Node) bool { return n.Name == node }) {
					all.Nodes = append(all.Nodes, &metapb.Node{Name: node, Rack: node[:1], Up: node != c.down})
				}
				d := disk(node, i, size)
				if all.Disks, d.ReportedType = append(all.Disks, d), diskType; strings.Contains(text, "!") {
					d.Available = size / 12
				}
				if strings.Contains(text, "*") {
					tally.Add(d, 1)
					set = append(set, d.Id)
					q.Sets, q.OwnType = [][]string{set}, tally.Own()
				}
			}
			for q.Volume.UUID[0] = range byte(16) {
				groups, err := all.Place(q)
				if err != nil {
					t.Fatal(err)
				}
				var types []string
				for _, id := range groups[0].Disks {
					types = append(types, DiskType(all.disk(id)))
				}
				if slices.Sort(types); strings.Join(types, " ") != c.want {
					t.Fatalf("volume %s is on %v, want %s", q.Volume, types, c.want)
				}
			}
		})
	}
}

func TestMayBeSlower(t *testing.T) {
	for pair, want := range map[[2]string]bool{
		{"hdd", "nvme"}: true, {"ssd", "nvme"}: true, {"gold", "hdd"}: true, {"nvme", "gold"}: true, {"gold", "bronze"}: true,
		{"nvme", "ssd"}: false, {"ssd", "hdd"}: false, {"gold", "gold"}: false, {"", "nvme"}: false, {"hdd", ""}: false,
	} {
		if got := MayBeSlower(pair[0], pair[1]); got != want {
			t.Errorf("%q: got %v", pair, got)
		}
	}
}
