package service

import (
	"fmt"
	"slices"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/internal/leader"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// disksFor asks where an extent group would be allocated.
func (p *primary) disksFor(group uint32) []string {
	p.w.t.Helper()
	r, err := p.w.PlaceRuns(p.w.t.Context(), &metapb.PlaceRunsRequest{VolumeId: p.fence.VolumeId, Generation: p.fence.Generation, ExtentGroups: []uint32{group}})
	if err != nil {
		p.w.t.Fatal(err)
	}
	return r.ExtentGroups[0].Disks
}

// No volume has written anything, and only some have committed their placement.
func TestBurstOfVolumesSpreadsEvenly(t *testing.T) {
	t.Parallel()
	w, disks := newWorld(t), []*metapb.Disk(nil)
	for i := range 6 {
		disks = append(disks, disk(i+1, 100*gib))
	}
	w.register("n1", disks...)
	volumes := map[string]int{}
	for i := range 4 * len(disks) {
		p := w.serve(w.create(fmt.Sprint("v", i), 20*gib).Id, "n1")
		id := p.disksFor(0)[0]
		if again := p.disksFor(0)[0]; again != id {
			t.Errorf("a retry chose disk %s instead of %s", again, id)
		}
		if volumes[id]++; volumes[id] > i/len(disks)+1 {
			t.Fatalf("volumes by disk: %v", volumes)
		}
		if i%2 == 0 {
			p.commit(&metapb.Disk{Id: id})
		}
	}
}

func TestGrowthIsWhatIsUnwritten(t *testing.T) {
	t.Parallel()
	w, d := clusterOf(t, 1)
	id := w.create("v", 20*gib).Id
	w.serve(id, "n1", d...).commit(d...)
	used := []*metapb.DiskContent{{DiskId: d[0].Id, Used: map[string]int64{id: 8 * gib}}}
	testkit.Must(w.ReportDisks(t.Context(), &metapb.ReportDisksRequest{Node: "n1", Disks: d, Contents: used}))
	g := leader.Growth{Env: w.service.leader.Growth.Env}
	g.Round(t.Context(), 1)
	if got := g.Current()[d[0].Id]; got != 3*gib {
		t.Errorf("the expected growth is %d, not a quarter of 12 GiB", got)
	}
}

func TestNewGroupsFollowTheMove(t *testing.T) {
	t.Parallel()
	w, d, p := drainingVolume(t, 8)
	target := p.refresh().Move.GetToDisk()
	for group := uint32(1); group < 8; group++ {
		if got := p.disksFor(group); !slices.Equal(got, []string{d[0].Id, d[1].Id, target}) {
			t.Errorf("extent group %d goes to %v during a move to %s", group, got, target)
		}
	}
	w.plan()
	if got := p.refresh().Move.GetToDisk(); got != target {
		t.Errorf("the target changed from %s to %s", target, got)
	}
}

func TestMissingReplicasBlockNoWrite(t *testing.T) {
	t.Parallel()
	w, d := clusterOf(t, 3)
	p := w.serve(w.create("v", 8*gib).Id, "n1", d[0])
	p.commit(d[0])
	if _, err := w.SetVolumePolicy(t.Context(), &metapb.SetVolumePolicyRequest{Volume: byName("v"), Changes: &metapb.Policy{Replicas: 3}}); err != nil {
		t.Fatal(err)
	}
	says(t, w.status(), "volume v", "degraded")
	says(t, w.volume("v").Conditions, "volume v", "degraded")
	if got := p.disksFor(1); len(got) != 3 {
		t.Errorf("a new extent group goes to %v", got)
	}
	d[1].State, d[2].State = metapb.Disk_FULL, metapb.Disk_FULL
	w.beat(d...)
	if got := p.disksFor(1); !slices.Equal(got, ids(d[0])) {
		t.Errorf("beside full disks, a new extent group goes to %v", got)
	}
}
