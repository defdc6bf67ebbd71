package service

import (
	"testing"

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
		return w.service.nodes.Usage.Detail("v", d[0].Id)
	}
	good := &metapb.ImageUsage{Exclusive: 1, Charged: 5, Runs: []uint32{0, 7}, RunCharged: []int64{2, 3}}
	for _, bad := range []*metapb.ImageUsage{
		nil, {Exclusive: -1}, {Exclusive: 2, Charged: 1}, {Runs: []uint32{0}},
		{Runs: []uint32{0}, RunCharged: []int64{-1}}, {Runs: []uint32{1, 1}, RunCharged: []int64{0, 0}},
	} {
		if got := report(good); !proto.Equal(got, good) {
			t.Errorf("got %v, want %v", got, good)
		}
		if got := report(bad); got != nil {
			t.Errorf("after %v the leader has %v", bad, got)
		}
	}
}
