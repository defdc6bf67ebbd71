package controller

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"

	"github.com/gabion-storage/gabion/csi/driver"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
)

func takeSnapshot(ctx context.Context, c *Controller, name, source string) (*csispec.Snapshot, error) {
	r, err := c.CreateSnapshot(ctx, &csispec.CreateSnapshotRequest{Name: name, SourceVolumeId: source})
	return r.GetSnapshot(), err
}

func mustSnapshot(t *testing.T, c *Controller, name, source string) *csispec.Snapshot {
	t.Helper()
	s, err := takeSnapshot(t.Context(), c, name, source)
	testkit.Check(t, err)
	return s
}

func ofSnapshot(id string) *csispec.VolumeContentSource {
	return &csispec.VolumeContentSource{Type: &csispec.VolumeContentSource_Snapshot{Snapshot: &csispec.VolumeContentSource_SnapshotSource{SnapshotId: id}}}
}

func ofVolume(id string) *csispec.VolumeContentSource {
	return &csispec.VolumeContentSource{Type: &csispec.VolumeContentSource_Volume{Volume: &csispec.VolumeContentSource_VolumeSource{VolumeId: id}}}
}

// clone asks for a raw volume; required 0 is no range.
func clone(ctx context.Context, c *Controller, name string, of *csispec.VolumeContentSource, required int64, parameters map[string]string) (*csispec.Volume, error) {
	in := &csispec.CreateVolumeRequest{Name: name, VolumeContentSource: of, VolumeCapabilities: caps(raw(writer)), Parameters: parameters}
	if required > 0 {
		in.CapacityRange = &csispec.CapacityRange{RequiredBytes: required}
	}
	r, err := c.CreateVolume(ctx, in)
	return r.GetVolume(), err
}

// B095: timed-out, retried and concurrent calls create one snapshot with a fixed point in time.
func TestB095OneSnapshot(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		service := newCluster()
		c := New(service)
		v := create(t, c, "v", gib)
		other := create(t, c, "other", gib)
		service.cutting = make(chan struct{})
		for range 10 {
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			if s, err := takeSnapshot(ctx, c, "s", v.GetVolumeId()); !errors.Is(err, context.DeadlineExceeded) {
				t.Errorf("while it is made: %v, %v", s, err)
			}
			cancel()
			if l, err := c.ListSnapshots(t.Context(), &csispec.ListSnapshotsRequest{}); err != nil || len(l.GetEntries()) != 0 {
				t.Errorf("while it is made: %v, %v", l, err)
			}
		}
		var calls sync.WaitGroup
		var got [4]*csispec.Snapshot
		for i := range got {
			calls.Go(func() { got[i], _ = takeSnapshot(t.Context(), c, "s", v.GetVolumeId()) })
		}
		synctest.Wait()
		close(service.cutting)
		calls.Wait()
		time.Sleep(time.Hour)
		for i, s := range append(got[:], mustSnapshot(t, c, "s", v.GetVolumeId())) {
			if !s.GetReadyToUse() || s.GetSizeBytes() != gib || s.GetSourceVolumeId() != v.GetVolumeId() ||
				s.GetSnapshotId() != got[0].GetSnapshotId() || !s.GetCreationTime().AsTime().Equal(got[0].GetCreationTime().AsTime()) {
				t.Errorf("call %d: %v, not %v", i, s, got[0])
			}
		}
		if _, err := takeSnapshot(t.Context(), c, "s", other.GetVolumeId()); !errors.Is(err, block.ErrExists) {
			t.Errorf("of another volume: %v", err)
		}
		for range 2 {
			if _, err := c.DeleteSnapshot(t.Context(), &csispec.DeleteSnapshotRequest{SnapshotId: got[0].GetSnapshotId()}); err != nil {
				t.Error(err)
			}
		}
		if len(service.volumes) != 2 {
			t.Errorf("%d volumes are left", len(service.volumes))
		}
	})
}

// B152: a source cannot be deleted during cloning. Afterwards neither the clone nor a retry needs
// it.
func TestB152SourceDeleted(t *testing.T) {
	service := newCluster()
	c := New(service)
	v := create(t, c, "v", gib)
	s := mustSnapshot(t, c, "s", v.GetVolumeId())
	deleteBoth := func() (volume, snapshot error) {
		_, volume = c.DeleteVolume(t.Context(), &csispec.DeleteVolumeRequest{VolumeId: v.GetVolumeId()})
		_, snapshot = c.DeleteSnapshot(t.Context(), &csispec.DeleteSnapshotRequest{SnapshotId: s.GetSnapshotId()})
		return volume, snapshot
	}
	service.cutting = make(chan struct{})
	gone, cancel := context.WithCancel(t.Context())
	cancel()
	ask := func(ctx context.Context) (all []*csispec.Volume, errs error) {
		for name, of := range map[string]*csispec.VolumeContentSource{"restored": ofSnapshot(s.GetSnapshotId()), "cloned": ofVolume(v.GetVolumeId())} {
			got, err := clone(ctx, c, name, of, 2*gib, nil)
			all, errs = append(all, got), errors.Join(errs, err)
		}
		return all, errs
	}
	if _, err := ask(gone); !errors.Is(err, context.Canceled) {
		t.Fatalf("got %v", err)
	}
	if volume, snapshot := deleteBoth(); !errors.Is(volume, block.ErrInUse) || !errors.Is(snapshot, block.ErrInUse) {
		t.Errorf("while they are copied: %v, %v", volume, snapshot)
	}
	close(service.cutting)
	if _, err := ask(t.Context()); err != nil {
		t.Error(err)
	}
	if volume, snapshot := deleteBoth(); volume != nil || snapshot != nil {
		t.Errorf("afterwards: %v, %v", volume, snapshot)
	}
	if _, err := ask(t.Context()); err != nil || len(service.volumes) != 2 {
		t.Errorf("asked again: %v, %d volumes", err, len(service.volumes))
	}
}

// B100: a clone is at least as large as its source.
func TestB100CopySizes(t *testing.T) {
	c := New(newCluster())
	v := create(t, c, "v", gib+1) // 4 KiB more than 1 GiB
	s := mustSnapshot(t, c, "s", v.GetVolumeId())
	for i, of := range []*csispec.VolumeContentSource{ofSnapshot(s.GetSnapshotId()), ofVolume(v.GetVolumeId())} {
		for _, x := range []struct{ required, want int64 }{{0, gib + 4096}, {gib + 1, gib + 4096}, {2 * gib, 2 * gib}, {gib, 0}, {1, 0}} {
			got, err := clone(t.Context(), c, fmt.Sprintf("c%d-%d", i, x.required), of, x.required, nil)
			if got.GetCapacityBytes() != x.want || errors.Is(err, block.ErrTooLarge) != (x.want == 0) {
				t.Errorf("%d of %v: %v, %v", x.required, of, got, err)
			}
			if x.want > 0 && got.GetContentSource() != of { // without it a provisioner takes the volume for an empty one, and deletes it
				t.Errorf("the source is not answered: %v", got)
			}
		}
		_, err := c.CreateVolume(t.Context(), &csispec.CreateVolumeRequest{
			Name: "limited", VolumeContentSource: of, VolumeCapabilities: caps(raw(writer)), CapacityRange: &csispec.CapacityRange{LimitBytes: gib},
		})
		if !errors.Is(err, block.ErrTooLarge) {
			t.Errorf("a limit below the source: %v", err)
		}
	}
	// A retry returns the same volume, even if the source has grown.
	if _, err := c.ControllerExpandVolume(t.Context(), &csispec.ControllerExpandVolumeRequest{
		VolumeId: v.GetVolumeId(), CapacityRange: &csispec.CapacityRange{RequiredBytes: 4 * gib},
	}); err != nil {
		t.Fatal(err)
	}
	for _, required := range []int64{0, gib + 1} {
		if got, err := clone(t.Context(), c, fmt.Sprintf("c1-%d", required), ofVolume(v.GetVolumeId()), required, nil); err != nil || got.GetCapacityBytes() != gib+4096 {
			t.Errorf("again, %d: %v, %v", required, got, err)
		}
	}
}

// A clone keeps what its content depends on, and is placed as a new volume would be.
func TestCloneKeepsOnlyItsFormat(t *testing.T) {
	c := New(newCluster())
	r, err := c.CreateVolume(t.Context(), &csispec.CreateVolumeRequest{
		Name: "v", VolumeCapabilities: caps(mounted("xfs", writer)), Parameters: map[string]string{"replicas": "2", "access": "rack"},
		AccessibilityRequirements: topology([]string{"r2"}, nil),
	})
	testkit.Check(t, err)
	of := ofVolume(r.GetVolume().GetVolumeId())
	for _, x := range []struct {
		parameters map[string]string
		says       string
	}{
		{map[string]string{"replicas": "3"}, ""},
		{map[string]string{"spread": "node"}, ""},
		{map[string]string{"access": "cluster"}, ""},
		{map[string]string{"encrypted": "true"}, `encrypted: "false"`},
		{map[string]string{"blockSize": "512"}, "blockSize is 4096, not 512"},
		{map[string]string{"replicas": "2", "spread": "rack", "access": "rack", "blockSize": "4096", "durability": "flush", "on-full": "wait"}, ""},
	} {
		got, err := clone(t.Context(), c, fmt.Sprint(x.parameters), of, 0, x.parameters)
		if x.says != "" && (!errors.Is(err, block.ErrInvalid) || !strings.Contains(err.Error(), x.says)) {
			t.Errorf("%v: %v", x.parameters, err)
		}
		if x.says == "" && err != nil {
			t.Errorf("%v: %v, %v", x.parameters, got, err)
		}
	}
	in := &csispec.CreateVolumeRequest{Name: "fs", VolumeContentSource: of, VolumeCapabilities: caps(mounted("ext4", writer))}
	if _, err := c.CreateVolume(t.Context(), in); !errors.Is(err, block.ErrInvalid) || !strings.Contains(err.Error(), "xfs, not ext4") {
		t.Errorf("another file system: %v", err)
	}
	in.VolumeCapabilities, in.AccessibilityRequirements = caps(mounted("", writer)), topology([]string{"r1"}, nil)
	in.Parameters = map[string]string{"access": "rack"}
	if r, err := c.CreateVolume(t.Context(), in); err != nil || r.GetVolume().GetAccessibleTopology()[0].GetSegments()[driver.TopologyRack] != "r1" {
		t.Errorf("another rack: %v, %v", r, err)
	}
}

// Snapshot ids and volume ids are not interchangeable, even in a delete.
func TestIDsAreOfOneKind(t *testing.T) {
	service := newCluster()
	c := New(service)
	v := create(t, c, "v", gib).GetVolumeId()
	s := mustSnapshot(t, c, "s", v).GetSnapshotId()
	missing := func(what string, err error) {
		t.Helper()
		if !errors.Is(err, block.ErrNotFound) {
			t.Errorf("%s: %v", what, err)
		}
	}
	_, err := publish(t, c, s, "n1", raw(writer), false)
	missing("publish", err)
	_, err = takeSnapshot(t.Context(), c, "x", s)
	missing("snapshot of a snapshot", err)
	_, err = c.ControllerGetVolume(t.Context(), &csispec.ControllerGetVolumeRequest{VolumeId: s})
	missing("get", err)
	_, err = c.ControllerExpandVolume(t.Context(), &csispec.ControllerExpandVolumeRequest{VolumeId: s, CapacityRange: &csispec.CapacityRange{RequiredBytes: 2 * gib}})
	missing("expand", err)
	for _, of := range []*csispec.VolumeContentSource{ofSnapshot(v), ofVolume(s), ofSnapshot("x"), ofVolume(block.NewUUID().String())} {
		_, err = clone(t.Context(), c, "x", of, 0, nil)
		missing(of.String(), err)
	}
	_, volumeErr := c.DeleteVolume(t.Context(), &csispec.DeleteVolumeRequest{VolumeId: s})
	_, snapshotErr := c.DeleteSnapshot(t.Context(), &csispec.DeleteSnapshotRequest{SnapshotId: v})
	if err := errors.Join(volumeErr, snapshotErr); err != nil || len(service.volumes) != 2 {
		t.Errorf("deleted as the other: %v, %d are left", err, len(service.volumes))
	}
	l, err := c.ListVolumes(t.Context(), &csispec.ListVolumesRequest{})
	if err != nil || len(l.GetEntries()) != 1 || l.GetEntries()[0].GetVolume().GetVolumeId() != v {
		t.Errorf("%v, %v", l, err)
	}
}

func TestSnapshotRefusals(t *testing.T) {
	for what, in := range map[string]*csispec.CreateSnapshotRequest{
		"name is empty": {SourceVolumeId: block.NewUUID().String()},
		"id is empty":   {Name: "s"},
		`"keep"`:        {Name: "s", SourceVolumeId: block.NewUUID().String(), Parameters: map[string]string{"keep": "1d", snapshotMetadataKeys[0]: "x"}},
	} {
		service := newCluster()
		if _, err := New(service).CreateSnapshot(t.Context(), in); !errors.Is(err, block.ErrInvalid) || !strings.Contains(err.Error(), what) || service.made() != "" {
			t.Errorf("%s: %v", what, err)
		}
	}
	if _, err := New(newCluster()).DeleteSnapshot(t.Context(), &csispec.DeleteSnapshotRequest{}); !errors.Is(err, block.ErrInvalid) {
		t.Errorf("delete without an id: %v", err)
	}
}

func TestListSnapshots(t *testing.T) {
	c := New(newCluster())
	a, b := create(t, c, "a", gib).GetVolumeId(), create(t, c, "b", gib).GetVolumeId()
	var of [2]*csispec.Snapshot
	for i := range 5 {
		of[0] = mustSnapshot(t, c, fmt.Sprintf("a%d", i), a)
		of[1] = mustSnapshot(t, c, fmt.Sprintf("b%d", i), b)
	}
	for _, x := range []struct {
		in   *csispec.ListSnapshotsRequest
		want int
		err  error
	}{
		{&csispec.ListSnapshotsRequest{}, 10, nil},
		{&csispec.ListSnapshotsRequest{SourceVolumeId: a}, 5, nil},
		{&csispec.ListSnapshotsRequest{SourceVolumeId: of[0].GetSnapshotId()}, 0, nil},
		{&csispec.ListSnapshotsRequest{SourceVolumeId: "none"}, 0, nil},
		{&csispec.ListSnapshotsRequest{SnapshotId: of[0].GetSnapshotId()}, 1, nil},
		{&csispec.ListSnapshotsRequest{SnapshotId: of[0].GetSnapshotId(), SourceVolumeId: a}, 1, nil},
		{&csispec.ListSnapshotsRequest{SnapshotId: of[0].GetSnapshotId(), SourceVolumeId: b}, 0, nil},
		{&csispec.ListSnapshotsRequest{SnapshotId: a}, 0, nil},
		{&csispec.ListSnapshotsRequest{SnapshotId: "none"}, 0, nil},
		{&csispec.ListSnapshotsRequest{MaxEntries: -1}, 0, block.ErrInvalid},
		{&csispec.ListSnapshotsRequest{StartingToken: "x"}, 0, block.ErrStale},
	} {
		r, err := c.ListSnapshots(t.Context(), x.in)
		if !errors.Is(err, x.err) || len(r.GetEntries()) != x.want {
			t.Errorf("%v: %v, %v", x.in, r, err)
		}
	}
	seen := map[string]bool{}
	for token, first := "", true; first || token != ""; first = false {
		r, err := c.ListSnapshots(t.Context(), &csispec.ListSnapshotsRequest{MaxEntries: 3, StartingToken: token})
		if err != nil || len(r.GetEntries()) > 3 {
			t.Fatalf("%v, %v", r, err)
		}
		for _, e := range r.GetEntries() {
			seen[e.GetSnapshot().GetSnapshotId()] = true
		}
		token = r.GetNextToken()
	}
	if len(seen) != 10 {
		t.Errorf("%d in pages", len(seen))
	}
}
