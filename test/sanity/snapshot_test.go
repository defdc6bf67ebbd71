package sanity

import (
	"bytes"
	"context"
	"testing"
	"time"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/gabion-storage/gabion/csi/mount/mounttest"
	"github.com/gabion-storage/gabion/internal/testkit"
)

// newSnapshotFixture is a fixture whose server's disk can share blocks between files.
func newSnapshotFixture(t *testing.T) *fixture {
	t.Helper()
	mounttest.Need(t)
	return newFixture(t)
}

func (r *fixture) trySnapshot(ctx context.Context, name, source string) (*csispec.Snapshot, error) {
	answer, err := r.controller.CreateSnapshot(ctx, &csispec.CreateSnapshotRequest{Name: name, SourceVolumeId: source})
	return answer.GetSnapshot(), err
}

func (r *fixture) snapshot(name, source string) *csispec.Snapshot {
	r.t.Helper()
	s, err := r.trySnapshot(r.t.Context(), name, source)
	if err != nil || !s.GetReadyToUse() || s.GetSourceVolumeId() != source {
		r.t.Fatalf("snapshot %s: %v, %v", name, s, err)
	}
	return s
}

func (r *fixture) deleteSnapshot(id string) error {
	_, err := r.controller.DeleteSnapshot(r.t.Context(), &csispec.DeleteSnapshotRequest{SnapshotId: id})
	return err
}

func (r *fixture) snapshots() []*csispec.ListSnapshotsResponse_Entry {
	r.t.Helper()
	answer, err := r.controller.ListSnapshots(r.t.Context(), &csispec.ListSnapshotsRequest{})
	testkit.Check(r.t, err)
	return answer.GetEntries()
}

func ofSnapshot(id string) func(*csispec.CreateVolumeRequest) {
	return func(in *csispec.CreateVolumeRequest) {
		in.VolumeContentSource = &csispec.VolumeContentSource{Type: &csispec.VolumeContentSource_Snapshot{
			Snapshot: &csispec.VolumeContentSource_SnapshotSource{SnapshotId: id},
		}}
	}
}

func ofVolume(id string) func(*csispec.CreateVolumeRequest) {
	return func(in *csispec.CreateVolumeRequest) {
		in.VolumeContentSource = &csispec.VolumeContentSource{Type: &csispec.VolumeContentSource_Volume{
			Volume: &csispec.VolumeContentSource_VolumeSource{VolumeId: id},
		}}
	}
}

func page(b byte) []byte { return bytes.Repeat([]byte{b}, 4096) }

// reads checks the page at an offset of a volume that is published nowhere.
func (r *fixture) reads(what, id string, off int64, want byte) {
	r.t.Helper()
	r.mustPublish(id, "n2")
	c := r.connect(r.target(id, "n2"))
	got := make([]byte, 4096)
	if _, err := c.ReadAt(got, off); err != nil || !bytes.Equal(got, page(want)) {
		r.t.Errorf("%s: %#x at %d, not %#x; %v", what, got[0], off, want, err)
	}
	if err := c.Close(); err != nil {
		r.t.Error(err)
	}
	if err := r.unpublish(id, "n2"); err != nil {
		r.t.Error(err)
	}
}

// Abandoned calls produce one snapshot, whichever process dies in between.
func TestB095TimedOutSnapshot(t *testing.T) {
	r := newSnapshotFixture(t)
	v, other := r.create(wish("v", gib)).GetVolumeId(), r.create(wish("other", gib)).GetVolumeId()
	r.mustPublish(v, "n1")
	c := r.connect(r.target(v, "n1"))
	if _, err := c.WriteAt(page(1), mib); err != nil {
		t.Fatal(err)
	}
	const slow = `{"point": "metadata.create", "match": "slow", "delay": "10s"}`
	r.fault(slow)
	for i := range 10 {
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		_, err := r.trySnapshot(ctx, "slow", v)
		cancel()
		if err == nil {
			t.Error("it was not slow")
		}
		if i == 4 {
			r.server.Kill()
			testkit.Check(t, r.server.Start(t.Context()))
			r.fault(slow)
		}
	}
	r.fault("")
	s := r.snapshot("slow", v)
	for range 3 {
		again := r.snapshot("slow", v)
		if again.GetSnapshotId() != s.GetSnapshotId() || !again.GetCreationTime().AsTime().Equal(s.GetCreationTime().AsTime()) || again.GetSizeBytes() != gib {
			t.Errorf("%v, not %v", again, s)
		}
	}
	if all := r.snapshots(); len(all) != 1 || all[0].GetSnapshot().GetSnapshotId() != s.GetSnapshotId() {
		t.Errorf("%v", all)
	}
	_, err := r.trySnapshot(t.Context(), "slow", other)
	want(t, "of another volume", err, codes.AlreadyExists)
	for range 2 {
		if err := r.deleteSnapshot(s.GetSnapshotId()); err != nil {
			t.Error(err)
		}
	}
	if all := r.snapshots(); len(all) != 0 {
		t.Errorf("%v", all)
	}
}

// A clone of a volume in use has the writes acknowledged before it, and no later ones. It has the
// requested size and outlives its source.
func TestB100RestoreAndClone(t *testing.T) {
	t.Parallel()
	r := newSnapshotFixture(t)
	v := r.create(wish("v", gib)).GetVolumeId()
	r.mustPublish(v, "n1")
	c := r.connect(r.target(v, "n1"))
	write := func(b byte) {
		t.Helper()
		if _, err := c.WriteAt(page(b), 0); err != nil {
			t.Fatal(err)
		}
	}
	write(1)
	s := r.snapshot("s", v).GetSnapshotId()
	write(2)
	clone := r.create(wish("clone", gib, ofVolume(v))).GetVolumeId()
	write(3)
	restored, larger := r.create(wish("restored", gib, ofSnapshot(s))).GetVolumeId(), r.create(wish("larger", 2*gib, ofSnapshot(s)))
	if larger.GetCapacityBytes() != 2*gib {
		t.Errorf("%v", larger)
	}
	for what, of := range map[string]func(*csispec.CreateVolumeRequest){"snapshot": ofSnapshot(s), "volume": ofVolume(v)} {
		_, err := r.tryCreate(t.Context(), wish("small", gib/2, of))
		want(t, "smaller than the "+what, err, codes.OutOfRange)
	}
	_, err := r.publish(t.Context(), s, "n1", raw(rwo), false)
	want(t, "publish a snapshot", err, codes.NotFound)
	if err := c.Close(); err != nil {
		t.Error(err)
	}
	if err := r.unpublish(v, "n1"); err != nil {
		t.Error(err)
	}
	if err := r.delete(v); err != nil {
		t.Error(err)
	}
	last := r.create(wish("last", gib, ofSnapshot(s))).GetVolumeId()
	if err := r.deleteSnapshot(s); err != nil {
		t.Error(err)
	}
	r.reads("the clone", clone, 0, 2)
	r.reads("the restored", restored, 0, 1)
	r.reads("the larger", larger.GetVolumeId(), 0, 1)
	r.reads("what the larger has more", larger.GetVolumeId(), 2*gib-4096, 0)
	r.reads("what was made when the volume was gone", last, 0, 1)
	if all := r.listed(); len(all) != 4 {
		t.Errorf("%d volumes", len(all))
	}
}

// A snapshot is deleted at any moment of an abandoned restore. Either the delete is refused, or the
// restored volume is complete or absent.
func TestB152SourceDeletedMeanwhile(t *testing.T) {
	t.Parallel()
	r := newSnapshotFixture(t)
	v := r.create(wish("v", gib)).GetVolumeId()
	r.mustPublish(v, "n1")
	c := r.connect(r.target(v, "n1"))
	if _, err := c.WriteAt(page(1), 0); err != nil {
		t.Fatal(err)
	}
	for i := range 20 {
		s := r.snapshot(name("s%d", i), v).GetSnapshotId()
		copied := wish(name("c%d", i), gib, ofSnapshot(s))
		ctx, cancel := context.WithTimeout(t.Context(), time.Duration(i)*2*time.Millisecond)
		_, _ = r.tryCreate(ctx, copied)
		cancel()
		deleted := r.deleteSnapshot(s)
		if deleted != nil {
			want(t, "delete", deleted, codes.FailedPrecondition, copied.GetName())
		}
		switch got, err := r.tryCreate(t.Context(), copied); {
		case err == nil:
			r.reads(copied.GetName(), got.GetVolumeId(), 0, 1)
			if err := r.delete(got.GetVolumeId()); err != nil {
				t.Error(err)
			}
		case deleted != nil || status.Code(err) != codes.NotFound:
			t.Errorf("%s: %v; delete: %v", copied.GetName(), err, deleted)
		}
		if err := r.deleteSnapshot(s); err != nil {
			t.Errorf("delete again: %v", err)
		}
	}
	if volumes, snapshots := len(r.listed()), len(r.snapshots()); volumes != 1 || snapshots != 0 {
		t.Errorf("%d volumes and %d snapshots are left", volumes, snapshots)
	}
}
