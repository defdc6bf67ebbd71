package service

import (
	"fmt"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// cloneWorld has three nodes in racks r1 to r3, and three replicas by default.
// Volume db has one replica, is confined to rack r2 and has a block size of 512.
func cloneWorld(t *testing.T) *world {
	w := newWorld(t, func(c *Config) { c.DefaultReplicas = 3 })
	for i := 1; i <= 3; i++ {
		w.registerIn(fmt.Sprint("r", i), fmt.Sprint("n", i), disk(i, 100*gib))
	}
	p := sameRack(1)
	p.BlockSize = 512
	testkit.Must(w.CreateVolume(t.Context(), &metapb.CreateVolumeRequest{Name: "db", Size: gib, Policy: p, Racks: []string{"r2"}}))
	return w
}

func cloneOfDB(name string, asNew bool, p *metapb.Policy, racks ...string) *metapb.CutVolumeRequest {
	return &metapb.CutVolumeRequest{Source: byName("db"), AsNew: asNew, Volume: &metapb.CreateVolumeRequest{Name: name, Policy: p, Racks: racks}}
}

func TestClonePolicy(t *testing.T) {
	t.Parallel()
	w := cloneWorld(t)
	cases := map[*metapb.CutVolumeRequest]string{
		cloneOfDB("inherited", false, nil):                         "1 rack write-through in r2",
		cloneOfDB("source's rack allowed", false, nil, "r1", "r2"): "1 rack write-through in r2",
		cloneOfDB("another rack", false, nil, "r3"):                "1 rack write-through in r3",
		cloneOfDB("stock class", true, nil):                        "3 cluster flush in ",
		cloneOfDB("stock class with topology", true, nil, "r3"):    "3 cluster flush in r3",
		cloneOfDB("preferred rack", true, sameRack(1), "r1", "r2"): "1 rack write-through in r1",
		cloneOfDB("any rack", true, sameRack(1)):                   "1 rack write-through in r2",
	}
	createAll := func(when string) {
		for in, want := range cases {
			v, err := w.CutVolume(t.Context(), in)
			p := v.Wanted()
			if got := fmt.Sprintf("%d %s %s in %s", p.GetReplicas(), p.Text("access"), p.Text("durability"), v.GetRack()); got != want || p.GetBlockSize() != 512 {
				t.Errorf("%s, %s: got %q, want %q: %v", in.Volume.Name, when, got, want, err)
			}
		}
	}
	createAll("at first")
	createAll("repeated")
	wantError(t, second(w.CutVolume(t.Context(), cloneOfDB("stock class", true, &metapb.Policy{Replicas: 2}))), block.ErrExists, "replicas 3")
	wantError(t, second(w.CutVolume(t.Context(), cloneOfDB("preferred rack", true, sameRack(1), "r3"))), block.ErrExists, "rack r1")
	testkit.Must(w.DeleteVolume(t.Context(), &metapb.DeleteVolumeRequest{Volume: byName("db")}))
	createAll("without the source")
}

func TestSnapshotRacesWithPolicyChange(t *testing.T) {
	t.Parallel()
	w := cloneWorld(t)
	w.create("v", gib)
	early, stale := testkit.Must(w.CutVolume(t.Context(), snapshotOf("v", "early"))), w.service.store.view()
	v := testkit.Must(w.SetVolumePolicy(t.Context(), &metapb.SetVolumePolicyRequest{Volume: byName("v"), Changes: &metapb.Policy{Replicas: 1}}))
	if v.Policy.Durability != metapb.Policy_WRITE_THROUGH {
		t.Errorf("with one replica: %v", v)
	}
	if again, err := w.CutVolume(t.Context(), snapshotOf("v", "early")); again.GetId() != early.Id {
		t.Errorf("a retry: %v, %v", again, err)
	}
	if late, err := w.service.requestClone(t.Context(), stale, snapshotOf("v", "late")); late.Wanted().GetReplicas() != 1 {
		t.Errorf("a request that saw the old policy: %v, %v", late, err)
	}
}

func TestPolicyChangeChecksFileSizes(t *testing.T) {
	t.Parallel()
	w, d := clusterOf(t, 3)
	w.reportLimits(d, ext4Limit, ext4Limit, xfsLimit)
	wantError(t, w.tryCreate("db", 20*tib, &metapb.Policy{Replicas: 1}), nil)
	two := &metapb.Policy{Replicas: 2}
	wantError(t, second(w.SetVolumePolicy(t.Context(), &metapb.SetVolumePolicyRequest{Volume: byName("db"), Changes: two})), block.ErrTooLarge, "XFS")
	wantError(t, second(w.CutVolume(t.Context(), cloneOfDB("x", false, two))), block.ErrTooLarge, "XFS")
}

func TestExclusiveSpaceIsAbsentUntilMeasured(t *testing.T) {
	t.Parallel()
	w, p := filled(t)
	for _, measured := range []map[string]*metapb.ImageUsage{nil, {p.fence.VolumeId: {Charged: 4096}}} {
		content := &metapb.DiskContent{DiskId: disk(1, 0).Id, Used: map[string]int64{p.fence.VolumeId: 8192}, Details: measured}
		testkit.Must(w.ReportDisks(t.Context(), &metapb.ReportDisksRequest{Node: "n1", Contents: []*metapb.DiskContent{content}}))
		listed, place := testkit.Must(w.ListVolumes(t.Context(), &metapb.ListVolumesRequest{})).Volumes[0], w.volume("db").Places[0]
		if (listed.Exclusive == nil) != (measured == nil) || (place.Exclusive == nil) != (measured == nil) || listed.GetExclusive() != 0 {
			t.Errorf("measured %v: listed as %v, shown as %v", measured, listed, place)
		}
	}
}
