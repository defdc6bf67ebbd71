package service

import (
	"slices"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// wantHealth checks the health that a listing reports for a volume.
func (w *world) wantHealth(name string, state metapb.VolumeHealth_State, replicas uint32) *metapb.VolumeHealth {
	w.t.Helper()
	page := testkit.Must(w.ListVolumes(w.t.Context(), &metapb.ListVolumesRequest{Health: true}))
	i := slices.IndexFunc(page.Volumes, func(v *metapb.Volume) bool { return v.Name == name })
	h := page.Health[i]
	if h.VolumeId != page.Volumes[i].Id || h.State != state || h.Replicas != replicas {
		w.t.Errorf("volume %s: %v; want %v with %d replicas", name, h, state, replicas)
	}
	return h
}

// only lets the other nodes go down.
func (w *world) only(disks ...*metapb.Disk) {
	w.t.Helper()
	w.clock.pass(11 * time.Second)
	w.beat(disks...)
}

func TestHealthFollowsAnOutage(t *testing.T) {
	t.Parallel()
	w, d, p := placedVolume(t, 3)
	w.createReplicated("empty", 2)
	if page := testkit.Must(w.ListVolumes(t.Context(), &metapb.ListVolumesRequest{})); page.Health != nil {
		t.Errorf("health was not requested: %v", page.Health)
	}
	if h := w.wantHealth("v", metapb.VolumeHealth_HEALTHY, 3); h.Primary != "n1" || !slices.Equal(h.DiskIds, ids(d...)) {
		t.Errorf("the health is %v", h)
	}
	w.only(d[0], d[1])
	w.wantHealth("v", metapb.VolumeHealth_DEGRADED, 2)
	w.wantHealth("empty", metapb.VolumeHealth_HEALTHY, 2)
	wantError(t, p.markOut(d[2], false), nil)
	w.wantHealth("v", metapb.VolumeHealth_DEGRADED, 2)
	w.only(d[2])
	w.wantHealth("v", metapb.VolumeHealth_BLOCKED, 0)
	w.beat(d...)
	w.wantHealth("v", metapb.VolumeHealth_RESYNCING, 2)
	p.must(&metapb.ProposeRequest_MarkIn{MarkIn: &metapb.MarkIn{Replica: p.replica(d[2])}})
	w.wantHealth("v", metapb.VolumeHealth_HEALTHY, 3)
}

func TestHealthOfARebuild(t *testing.T) {
	t.Parallel()
	w, d, p := placedVolume(t, 4)
	w.only(d[0], d[1], d[3])
	wantError(t, p.markOut(d[2], false), nil)
	w.drain(&metapb.DrainRequest{Node: "n3"})
	w.plan()
	w.wantHealth("v", metapb.VolumeHealth_RESYNCING, 2)
}

func TestHealthOfWhatPrimariesReport(t *testing.T) {
	t.Parallel()
	w, _, p := placedVolume(t, 3)
	testkit.Must(w.ReportEvent(t.Context(), &metapb.ReportEventRequest{Event: &metapb.Event{Type: "BlocksLost", VolumeId: p.fence.VolumeId, Message: "lost"}}))
	w.wantHealth("v", metapb.VolumeHealth_DAMAGED, 3)
	testkit.Must(w.ReportDisks(t.Context(), &metapb.ReportDisksRequest{Node: "n1", Conditions: w.withVolumeIDs([]*metapb.Condition{
		condition(metapb.Condition_ERROR, "volume v", "Writes wait for space.", "Add a disk."),
	})}))
	w.wantHealth("v", metapb.VolumeHealth_BLOCKED, 3)
}

func TestHealthOfSnapshots(t *testing.T) {
	t.Parallel()
	w, d, p := placedVolume(t, 3)
	id := p.snapshotNow("v", "s", true)
	w.only(d[0], d[1])
	page := testkit.Must(w.ListVolumes(t.Context(), &metapb.ListVolumesRequest{Snapshots: true, Health: true}))
	if len(page.Health) != 1 || page.Health[0].VolumeId != id || page.Health[0].State != metapb.VolumeHealth_DEGRADED {
		t.Errorf("the snapshots' health is %v", page.Health)
	}
}

func TestHealthOfAFailedRestore(t *testing.T) {
	t.Parallel()
	w, _ := clusterOf(t, 1)
	vol := testkit.Must(w.CreateVolume(t.Context(), &metapb.CreateVolumeRequest{Name: "v", Size: gib, Load: &metapb.Load{Target: "t", Backup: "b"}}))
	w.wantHealth("v", metapb.VolumeHealth_HEALTHY, 1)
	testkit.Must(w.UpdateLoad(t.Context(), &metapb.UpdateLoadRequest{VolumeId: vol.Id, Loader: "l", Step: metapb.UpdateLoadRequest_BEGIN}))
	testkit.Must(w.UpdateLoad(t.Context(), &metapb.UpdateLoadRequest{VolumeId: vol.Id, Loader: "l", Step: metapb.UpdateLoadRequest_FAIL, Failure: "access denied"}))
	w.wantHealth("v", metapb.VolumeHealth_DEGRADED, 1)
}
