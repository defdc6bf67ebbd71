package service

import (
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func TestADiskThatArrivesThroughARestartEndsTheSwap(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	start := func(name string, devices map[int]string) (swapping bool) {
		in := &metapb.RegisterNodeRequest{Node: node(name), Locations: map[string]*metapb.DiskLocation{}}
		for n, device := range devices {
			d := disk(n, gib)
			in.Disks, in.Locations[d.Id] = append(in.Disks, d), &metapb.DiskLocation{Node: name, Device: device, Managed: true}
		}
		testkit.Check(t, second(w.RegisterNode(t.Context(), in)))
		return query.Disk(w.service.store.view(), disk(1, gib).Id).GetSwapping()
	}
	start("n1", map[int]string{1: "/dev/sdb", 2: "/dev/sdc"})
	testkit.Check(t, w.service.commitRemoval(t.Context(), disk(1, gib).Id, true))
	if !start("n1", map[int]string{2: "/dev/sdb"}) || !start("n2", map[int]string{3: "/dev/sdb"}) {
		t.Fatal("a renamed disk, or that of another node, has ended the swap")
	}
	if start("n1", map[int]string{4: "/dev/sdb", 2: "/dev/sdc"}) {
		t.Error("the new disk has not ended the swap")
	}
}
