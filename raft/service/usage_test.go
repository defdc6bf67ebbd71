package service

import (
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func TestUsageDetail(t *testing.T) {
	t.Parallel()
	w, d := clusterOf(t, 1)
	report := func(detail *metapb.ImageUsage) *metapb.ImageUsage {
		c := &metapb.DiskContent{DiskId: d[0].Id, Used: map[string]int64{"v": 9}}
		if detail != nil {
			c.Details = map[string]*metapb.ImageUsage{"v": detail}
		}
		testkit.Must(w.ReportDisks(t.Context(), &metapb.ReportDisksRequest{Node: "n1", Disks: d, Contents: []*metapb.DiskContent{c}}))
		return w.service.leader.Nodes.Usage.Detail("v", d[0].Id)
	}
	good := &metapb.ImageUsage{Exclusive: 1, Charged: 5, ExtentGroups: []uint32{0, 7}, GroupCharged: []int64{2, 3}}
	for _, bad := range []*metapb.ImageUsage{
		nil, {Exclusive: -1}, {Pinned: -1}, {Unshared: -1}, {Exclusive: 2, Charged: 1}, {ExtentGroups: []uint32{0}},
		{ExtentGroups: []uint32{0}, GroupCharged: []int64{-1}}, {ExtentGroups: []uint32{1, 1}, GroupCharged: []int64{0, 0}},
	} {
		if got := report(good); !proto.Equal(got, good) {
			t.Errorf("got %v, want %v", got, good)
		}
		if got := report(bad); got != nil {
			t.Errorf("after %v the leader has %v", bad, got)
		}
	}
}

func TestStatusDividesSpace(t *testing.T) {
	t.Parallel()
	w, _ := filled(t, func(c *Config) { c.DeleteRetention = new(time.Hour) })
	db, d := w.volume("db").Volume.Id, disk(1, 100*gib)
	status := func() *metapb.GetStatusResponse {
		return testkit.Must(w.GetStatus(t.Context(), &metapb.GetStatusRequest{}))
	}
	testkit.Must(w.DeleteVolume(t.Context(), &metapb.DeleteVolumeRequest{Volume: byName("db")}))
	testkit.Check(t, w.tryCreate("unwritten", 5*gib, preallocate(true)))

	// The image has 1 GiB, and shares most of it.
	w.reportImages(90*gib, map[string]*metapb.ImageUsage{db: {Exclusive: gib / 4, Charged: gib / 4}})
	want := &metapb.Space{Live: 10*gib - gib/4, Reserved: 5 * gib, Reclaimable: gib / 4, Free: 85 * gib}
	if s := status(); !proto.Equal(s.Space, want) || s.Used != 10*gib || s.DeletedUsed != gib/4 {
		t.Errorf("the status is %v, want the space %v", s, want)
	}
	want.Reserved, want.Free = 0, 90*gib // the reservation has no disk yet
	if got := testkit.Must(w.ListDisks(t.Context(), &metapb.ListDisksRequest{})).Spaces[d.Id]; !proto.Equal(got, want) {
		t.Errorf("the disk has %v, want %v", got, want)
	}

	w.reportImages(100*gib-gib/2, map[string]*metapb.ImageUsage{db: {Charged: gib}})
	if s := status(); s.DeletedUsed != s.Used {
		t.Errorf("deleted volumes use %d of the %d used bytes", s.DeletedUsed, s.Used)
	}
}
