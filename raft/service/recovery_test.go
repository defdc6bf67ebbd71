package service

import (
	"context"
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// imageOf is a volume's image on the first of two disks that hold its first extent group.
func imageOf(t *testing.T, vol *metapb.Volume, secondIn bool) *metapb.FoundImage {
	id, err := metapb.ParseVolumeID("id", vol.Id)
	first, second := block.DiskID{UUID: block.UUID{0xd0, 1}}, block.DiskID{UUID: block.UUID{0xd0, 2}}
	l := &block.Layout{
		Volume: id, Generation: 7, Serial: 1, Version: 9, Size: 2 * gib, LayoutLabel: block.LayoutLabel{Name: vol.Name, Description: vol.Description()},
		Replicas:     []block.LayoutReplica{{Disk: first, In: true, Admitted: 7}, {Disk: second, In: secondIn, Admitted: 7}},
		ExtentGroups: []block.LayoutGroup{{Disks: []block.DiskID{first, second}}},
	}
	record, encoding := l.Encode()
	testkit.Check(t, errors.Join(err, encoding))
	return &metapb.FoundImage{VolumeId: vol.Id, Layout: record, Current: true, Content: 7, Sealed: 7, Size: l.Size, Written: []uint32{0}}
}

// recoveredWorld has lost the volume "new", and a disk that held it and the volume "old".
func recoveredWorld(t *testing.T) *world {
	var images []*metapb.FoundImage
	ready := make(chan struct{})
	w := newWorld(t, func(c *Config) {
		c.ListImages = func(_ context.Context, in *metapb.ListImagesRequest) (*metapb.ListImagesResponse, error) {
			<-ready
			i := slices.IndexFunc(images, func(img *metapb.FoundImage) bool { return img.VolumeId == in.After }) + 1
			if i == len(images) {
				return &metapb.ListImagesResponse{}, nil
			}
			return &metapb.ListImagesResponse{Images: images[i : i+1], Next: images[i].VolumeId}, nil
		}
	})
	n := node("n1")
	n.MetadataAddress = w.listen.Addr().String()
	if _, err := w.RegisterNode(t.Context(), &metapb.RegisterNodeRequest{Node: n, Disks: []*metapb.Disk{disk(1, 100*gib)}}); err != nil {
		t.Fatal(err)
	}
	old := w.create("old", gib)
	stale := w.service.store.view()
	images = []*metapb.FoundImage{imageOf(t, old, true), imageOf(t, w.create("new", gib), false), {VolumeId: proc, Name: "stray"}}
	close(ready)
	v, err := metadata.NewEpoch(stale, metadata.Epoch{Number: 1, Keep: []string{"n1"}})
	testkit.Check(t, err)
	w.service.store.machine.state.Restore(v)
	w.service.startRounds()
	return w
}

func (w *world) awaitClosed(n int) *metapb.GetRecoveryResponse {
	for deadline := time.Now().Add(time.Minute); ; time.Sleep(10 * time.Millisecond) {
		r, err := w.GetRecovery(w.t.Context(), &metapb.GetRecoveryRequest{})
		if err == nil && len(r.Volumes) == n {
			return r
		}
		if err != nil || time.Now().After(deadline) {
			w.t.Fatalf("waiting for %d closed volumes: %v, %v", n, r, err)
		}
	}
}

func TestAcceptLossNeedsEveryMissingDiskNamed(t *testing.T) {
	t.Parallel()
	w := recoveredWorld(t)
	r := w.awaitClosed(2)
	adopted, old := r.Volumes[0], r.Volumes[1]
	present, missing := disk(1, 0).Id, disk(2, 0).Id
	if adopted.Name != "new" || adopted.DoubtfulBytes != 0 || old.DoubtfulBytes != gib || old.State != metapb.ClosedVolume_WAITING ||
		!slices.Equal(old.MissingDisks, []string{missing}) || len(r.Strays) != 1 || r.Strays[0].Name != "stray" {
		t.Fatalf("the recovery is %v", r)
	}
	w.wantCauses("VolumeClosed 2/2")
	status, err := w.GetStatus(t.Context(), &metapb.GetStatusRequest{})
	if err != nil || !strings.Contains(status.String(), "accept-loss "+old.Id) {
		t.Errorf("the status is %v: %v", status, err)
	}
	accept := func(version uint64, disks ...string) error {
		_, err := w.AcceptLoss(t.Context(), &metapb.AcceptLossRequest{VolumeId: old.Id, Version: version, State: old.State, Disks: disks})
		return err
	}
	for i, test := range []struct{ got, want error }{
		{accept(old.Version), block.ErrPrecondition},
		{accept(old.Version, missing, present), block.ErrPrecondition},
		{accept(old.Version, missing, proc), block.ErrInvalid},
		{accept(old.Version-1, missing), block.ErrStale},
		{accept(old.Version, missing), nil},
		{accept(old.Version, missing), nil},
	} {
		if !errors.Is(test.got, test.want) {
			t.Errorf("request %d: %v, want %v", i, test.got, test.want)
		}
	}
	w.awaitClosed(1)
	if vol := w.attach("old", "client").Volume; vol.Size != 2*gib || vol.Format != metapb.Volume_DONE {
		t.Errorf("the volume opened as %v", vol)
	}
}
