package service

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const (
	tib                = 1 << 40
	ext4Limit          = 16*tib - 4096
	xfsLimit           = block.MaxVolumeSize
	extentGroupAtLimit = 16<<10 - 1 // holds the last byte of the largest ext4 file
	highExtentGroup    = 17 << 10
)

// reportLimits sends a heartbeat for each node of clusterOf, with the largest file of its disk.
func (w *world) reportLimits(disks []*metapb.Disk, limits ...int64) {
	w.t.Helper()
	for i, limit := range limits {
		testkit.Must(w.ReportDisks(w.t.Context(), &metapb.ReportDisksRequest{
			Node: fmt.Sprint("n", i+1), Disks: disks[i : i+1], MaxFileSizes: map[string]int64{disks[i].Id: limit},
		}))
	}
}

func (w *world) tryCreate(name string, size int64, p *metapb.Policy) error {
	return second(w.CreateVolume(w.t.Context(), &metapb.CreateVolumeRequest{Name: name, Size: size, Policy: p}))
}

func (p *primary) commitExtentGroup(index uint32, disks ...*metapb.Disk) {
	p.w.t.Helper()
	p.must(&metapb.ProposeRequest_CommitExtentGroups{CommitExtentGroups: &metapb.CommitExtentGroups{ExtentGroups: []*metapb.ExtentGroup{{Index: index, Disks: ids(disks...)}}}})
}

func (p *primary) placeExtentGroups(groups ...uint32) (*metapb.PlaceRunsResponse, error) {
	return p.w.PlaceRuns(p.w.t.Context(), &metapb.PlaceRunsRequest{VolumeId: p.fence.VolumeId, Generation: p.fence.Generation, ExtentGroups: groups})
}

// wantError fails unless err is want (which may be nil) and has all the words.
func wantError(t *testing.T, err, want error, words ...string) {
	t.Helper()
	if !errors.Is(err, want) || slices.ContainsFunc(words, func(w string) bool { return !strings.Contains(err.Error(), w) }) {
		t.Errorf("got %v; want %v with %q", err, want, words)
	}
}

func TestFileSizeLimitsVolumes(t *testing.T) {
	t.Parallel()
	w, d := clusterOf(t, 3)
	two := &metapb.Policy{Replicas: 2}
	wantError(t, w.tryCreate("old", 20*tib, two), nil)
	capacity := func() *metapb.GetCapacityResponse {
		return testkit.Must(w.GetCapacity(t.Context(), &metapb.GetCapacityRequest{Policy: two}))
	}
	before := capacity()
	w.reportLimits(d, ext4Limit, ext4Limit, xfsLimit)
	w.restart() // a new leader knows the limits before any heartbeat
	if now := capacity(); now.Available != before.Available || now.MaximumVolumeSize != ext4Limit {
		t.Errorf("capacity was %v, and is %v", before, now)
	}
	wantError(t, w.tryCreate("v", ext4Limit+4096, two), block.ErrTooLarge, `volume "v"`, fmt.Sprint(ext4Limit), "XFS")
	wantError(t, w.tryCreate("v", ext4Limit, two), nil)
	wantError(t, w.tryCreate("old", 20*tib, two), nil) // a repeat
	wantError(t, second(w.CutVolume(t.Context(), snapshotOf("old", "kept"))), nil)
	wantError(t, second(w.ResizeVolume(t.Context(), &metapb.ResizeVolumeRequest{Volume: byName("v"), Size: 16 * tib})), block.ErrTooLarge)
	clone := &metapb.CutVolumeRequest{Source: byName("v"), Volume: &metapb.CreateVolumeRequest{Name: "c", Size: 16 * tib}}
	wantError(t, second(w.CutVolume(t.Context(), clone)), block.ErrTooLarge)
	wantError(t, w.tryCreate("one", 20*tib, sameRack(1)), nil)
	if rack := w.volume("one").Volume.Rack; rack != "r3" {
		t.Errorf("the volume is in rack %s, which has no XFS", rack)
	}
}

func TestFileSizeLimitsPlacement(t *testing.T) {
	t.Parallel()
	w, d := clusterOf(t, 2)
	w.reportLimits(d, ext4Limit, xfsLimit)
	p := w.serve(w.create("v", 20*tib).Id, "n1", d...)
	for group, want := range map[uint32]*metapb.Disk{extentGroupAtLimit - 1: d[0], extentGroupAtLimit: d[1], highExtentGroup: d[1]} {
		if got := testkit.Must(p.placeExtentGroups(group)).ExtentGroups[0].Disks[0]; got != want.Id {
			t.Errorf("run %d is on %s, want %s", group, got, want.Id)
		}
	}
	d[1].State, d[1].Available = metapb.Disk_FULL, 0
	w.reportLimits(d, ext4Limit, xfsLimit)
	wantError(t, second(p.placeExtentGroups(highExtentGroup)), block.ErrNoSpace, "XFS") // waiting can help
	wantError(t, second(p.placeExtentGroups(0, highExtentGroup)), block.ErrTooLarge, "one at a time")
	w.reportLimits(d, ext4Limit, ext4Limit)
	wantError(t, second(p.placeExtentGroups(highExtentGroup)), block.ErrTooLarge, "XFS")
	wantError(t, second(p.placeExtentGroups(0)), nil)
}

func TestFileSizeLimitsDrain(t *testing.T) {
	t.Parallel()
	w, d := clusterOf(t, 3)
	w.reportLimits(d, xfsLimit, ext4Limit, ext4Limit)
	p := w.serve(w.create("v", 20*tib).Id, "n1", d[0])
	p.commitExtentGroup(0, d[0])
	p.commitExtentGroup(highExtentGroup, d[0])
	wantError(t, second(w.Drain(t.Context(), &metapb.DrainRequest{Node: "n1"})), block.ErrPrecondition, "17TiB", "XFS")
	w.reportLimits(d, xfsLimit, ext4Limit, xfsLimit)
	w.drain(&metapb.DrainRequest{Node: "n1"})
	w.plan()
	r := testkit.Must(w.ReplaceDisk(t.Context(), &metapb.ReplaceDiskRequest{VolumeId: p.fence.VolumeId, Generation: p.fence.Generation, ExtentGroup: highExtentGroup}))
	if r.Disks[0] != d[2].Id {
		t.Fatalf("the run moves to %v", r.Disks)
	}
	d[2].State, d[2].Available = metapb.Disk_FULL, 0
	w.beat(d[2])
	w.plan()
	low := testkit.Must(w.ReplaceDisk(t.Context(), &metapb.ReplaceDiskRequest{VolumeId: p.fence.VolumeId, Generation: p.fence.Generation})) // ext4 can hold it
	p.refresh()
	p.must(&metapb.ProposeRequest_MoveExtentGroup{MoveExtentGroup: &metapb.MoveExtentGroup{ExtentGroup: low, Replicas: []*metapb.Replica{p.replica(d[1])}}})
	w.plan()
	says(t, w.status(), "disk "+d[0].Id, "Volume v cannot move", "free space", "node n3", "XFS")
}

// Allocated data stays on its disks when the volume grows or is cloned, whatever other disks can
// hold.
func TestFileSizeLimitsAllocatedData(t *testing.T) {
	t.Parallel()
	w, d := clusterOf(t, 2)
	w.reportLimits(d, ext4Limit, xfsLimit)
	v := w.create("v", ext4Limit)
	w.serve(v.Id, "n1", d[0]).commitExtentGroup(extentGroupAtLimit, d[0])
	remedy := "gabion disk drain " + d[0].Id
	ctx, cancel := contextFor(t, defaultDeadline)
	defer cancel()
	clone := &metapb.CutVolumeRequest{Source: byName("v"), Volume: &metapb.CreateVolumeRequest{Name: "c", Size: 20 * tib}}
	wantError(t, second(w.CutVolume(ctx, clone)), block.ErrTooLarge, remedy)
	grow := &metapb.ResizeVolumeRequest{Volume: byName("v"), Size: 20 * tib}
	wantError(t, second(w.ResizeVolume(ctx, grow)), block.ErrTooLarge, remedy)
	if got := w.volume("v").Volume.WantedSize; got != ext4Limit {
		t.Fatalf("the refused growth to %d is pending", got)
	}

	w.reportLimits(d, xfsLimit) // so that it is accepted, as before the disk reported its limit
	testkit.Must(w.service.store.propose(ctx, &metapb.Command{Kind: &metapb.Command_ResizeVolume{ResizeVolume: &metapb.ResizeVolume{Id: v.Id, Size: grow.Size}}}))
	w.reportLimits(d, ext4Limit)
	wantError(t, second(w.ResizeVolume(ctx, grow)), block.ErrTooLarge, remedy)
	says(t, w.volume("v").Conditions, "volume v", "cannot grow to 20TiB", remedy)
}

func TestFileSizeOutlastsAReportWithoutIt(t *testing.T) {
	t.Parallel()
	w, d := newWorld(t), disk(1, gib)
	for _, reported := range []int64{ext4Limit, 0} {
		testkit.Must(w.RegisterNode(t.Context(), &metapb.RegisterNodeRequest{
			Node: node("n1"), Disks: []*metapb.Disk{d}, MaxFileSizes: map[string]int64{d.Id: reported},
		}))
		index := w.index()
		w.reportLimits([]*metapb.Disk{d}, reported)
		if got := query.Disk(w.service.store.view(), d.Id).MaxFileSize; got != ext4Limit || w.index() != index {
			t.Errorf("reported %d: stored %d; the heartbeat made %d log entries", reported, got, w.index()-index)
		}
	}
}
