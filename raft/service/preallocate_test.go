package service

import (
	"errors"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func preallocate(on bool) *metapb.Policy { return &metapb.Policy{Preallocate: &on} }

func (w *world) setPreallocate(name string, on bool) error {
	return second(w.SetVolumePolicy(w.t.Context(), &metapb.SetVolumePolicyRequest{Volume: byName(name), Changes: preallocate(on)}))
}

// reportImages reports that the disk of filled has images of 1 GiB each.
func (w *world) reportImages(available int64, details map[string]*metapb.ImageUsage) {
	d := disk(1, 100*gib)
	d.Available = available
	w.reportDisk(d, details)
}

func (w *world) reportDisk(d *metapb.Disk, details map[string]*metapb.ImageUsage) {
	used := map[string]int64{}
	for id := range details {
		used[id] = gib
	}
	testkit.Must(w.ReportDisks(w.t.Context(), &metapb.ReportDisksRequest{
		Node: "n1", Disks: []*metapb.Disk{d}, UsageVersion: 1,
		Contents: []*metapb.DiskContent{{DiskId: d.Id, Used: used, Details: details}},
	}))
}

func TestThinCloneNeedsRoomOnlyWithoutReflink(t *testing.T) {
	t.Parallel()
	w, p := filled(t)
	db := w.volume("db").Volume
	testkit.Check(t, w.setPreallocate("db", true))
	for _, source := range []string{db.Id, p.snapshotNow("db", "hourly", true)} {
		clone := func(available int64, reflink bool) error {
			d := disk(1, 100*gib)
			d.Available, d.Reflink = available, reflink
			w.reportDisk(d, map[string]*metapb.ImageUsage{db.Id: {Exclusive: gib, Charged: gib}, source: {Exclusive: gib, Charged: gib}})
			_, do := offline(w)
			return do(&metapb.Command{Kind: &metapb.Command_CreateVolume{CreateVolume: &metapb.CreateVolume{
				Id: numberedID(1, 1), Name: "clone", Source: source, Policy: db.Policy, Converge: true,
			}}})
		}
		testkit.Check(t, clone(4*gib+gib/2, true))
		testkit.Check(t, clone(6*gib, false))
		wantError(t, clone(4*gib+gib/2, false), block.ErrNoSpace, "needs 1GiB", "96%")
	}
}

func TestPreallocationCountsReflinkedBlocksAsMissing(t *testing.T) {
	t.Parallel()
	w, p := filled(t)
	db, snapshot := w.volume("db").Volume.Id, p.snapshotNow("db", "hourly", true)
	w.reportImages(12*gib+gib/2, map[string]*metapb.ImageUsage{db: {Charged: gib}, snapshot: {}})
	wantError(t, w.setPreallocate("db", true), block.ErrNoSpace)
	w.reportImages(12*gib+gib/2, map[string]*metapb.ImageUsage{db: {Charged: gib}, snapshot: {Logged: true}})
	testkit.Check(t, w.setPreallocate("db", true))
}

func TestPreallocationLeavesAMarginAndRoomForChecksums(t *testing.T) {
	t.Parallel()
	w, _ := filled(t)
	wantError(t, w.tryCreate("large", 88*gib-gib/16, preallocate(true)), block.ErrNoSpace, "88%")
	testkit.Check(t, w.tryCreate("large", 87*gib, preallocate(true)))
}

func TestPreallocationNeedsRoomWhereTheVolumeIs(t *testing.T) {
	t.Parallel()
	w, _ := filled(t)
	w.register("n2", disk(2, 100*gib))
	w.reportImages(12*gib+gib/2, nil)
	wantError(t, w.setPreallocate("db", true), block.ErrNoSpace, "of node n1")
	w.reportImages(14*gib, nil)
	testkit.Check(t, w.setPreallocate("db", true))
}

func TestPreallocatedVolumeGrowsWhileADiskIsReplaced(t *testing.T) {
	t.Parallel()
	for name, lose := range map[string]func(*world, *metapb.Disk){
		"failed":  func(w *world, d *metapb.Disk) { d.State = metapb.Disk_FAILED; w.beat(d) },
		"swapped": func(w *world, d *metapb.Disk) { testkit.Check(w.t, w.service.commitRemoval(w.t.Context(), d.Id, true)) },
	} {
		t.Run(name, func(t *testing.T) {
			w, d := clusterOf(t, 3)
			id := w.createReplicated("db", 3).Id
			w.serve(id, "n1", d...).commit(d...)
			testkit.Check(t, w.setPreallocate("db", true))
			lose(w, d[2])
			_, do := offline(w)
			grow := func(size int64) error {
				return do(&metapb.Command{Kind: &metapb.Command_ResizeVolume{ResizeVolume: &metapb.ResizeVolume{Id: id, Size: size}}})
			}
			wantError(t, grow(d[0].Capacity*9/10), block.ErrNoSpace, "88%")
			testkit.Check(t, grow(d[0].Capacity/2))
		})
	}
}

func TestCloneThatNoLongerFitsIsRefused(t *testing.T) {
	t.Parallel()
	w, p := filled(t)
	first := w.creating(t.Context(), cloneOfDB("clone", false, nil))
	id := p.asked().Volume.Id
	p.must(&metapb.ProposeRequest_TakeClone{TakeClone: &metapb.TakeClone{VolumeId: id, Generation: 1, Age: int64(attemptReported)}})
	pending := w.service.store.view().VolumeByName("clone")
	p.must(&metapb.ProposeRequest_TakeClone{TakeClone: &metapb.TakeClone{VolumeId: id, Generation: 2}})
	report := func(available int64) *metadata.View {
		d := disk(1, 100*gib)
		d.Available, d.Reflink = available, false
		w.reportDisk(d, map[string]*metapb.ImageUsage{pending.Source.VolumeId: {Exclusive: gib, Charged: gib}})
		return w.service.store.view()
	}
	testkit.Check(t, w.service.reviewClone(t.Context(), report(5*gib+gib/2), pending))
	report(4*gib + gib/2)
	if _, err := w.service.awaitClone(t.Context(), pending); !errors.Is(err, block.ErrNoSpace) {
		wantError(t, (<-first).err, block.ErrNoSpace) // either call may notice it
	}
	if w.service.store.view().VolumeByName("clone") != nil {
		t.Error("the refused clone is still pending")
	}
}
