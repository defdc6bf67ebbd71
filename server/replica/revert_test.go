package replica

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image"
)

// revertRegistry reports the same revert for every volume.
type revertRegistry struct {
	*registry
	generation block.Generation
}

func (r *revertRegistry) RevertedIn(context.Context, block.VolumeID) (block.Generation, error) {
	return r.generation, r.err
}

// revertLab has a volume with 'b' at generation 4, and its sealed snapshot with 'a'.
func revertLab(t *testing.T) (n *node, s *Store, reverts *revertRegistry, vol, snap *Replica) {
	n = newNode(t, "/a")
	reverts = &revertRegistry{registry: n.fates}
	n.cfg.Registry = reverts
	s = n.open()
	t.Cleanup(func() { n.must(s.Close()) })
	vol = n.sealed(s, volume(), 4)
	n.must(write(vol, 4, 1, 'a'))
	clone := snapshot(vol, 1, 1)
	n.must(vol.StartClone(t.Context(), 4, clone))
	n.must(vol.FinishClone(t.Context(), 4, clone.Volume))
	n.must(write(vol, 4, 2, 'b'))
	snap, _ = n.admitted(s, n.replica(s, image.Description{ID: clone.Volume, Name: "snap", Size: clone.Size}, 0), 2, 1, 0)
	return n, s, reverts, vol, snap
}

func TestCloneReplacesOnlyADiscardedImage(t *testing.T) { synctest.Test(t, cloneOverImages) }

func cloneOverImages(t *testing.T) {
	n, s, reverts, vol, snap := revertLab(t)
	cloneBack := func(g block.Generation) error {
		n.must(snap.StartClone(t.Context(), 2, block.Clone{Volume: vol.desc.ID, Name: "v", Size: vol.desc.Size, Generation: g, ExtentGroups: []block.GroupIndex{0}}))
		return snap.FinishClone(t.Context(), 2, vol.desc.ID)
	}
	if err := cloneBack(6); !errors.Is(err, block.ErrPrecondition) || read(t, vol, 4) != 'b' {
		t.Fatalf("without a revert: %v", err)
	}
	reverts.generation = 5
	n.must(cloneBack(6))
	if err := write(vol, 4, 3, 'x'); !errors.Is(err, block.ErrStale) {
		t.Errorf("a write of the old primary: %v", err)
	}
	vol, _ = n.admitted(s, vol, 7, 6, 0)
	if got := read(t, vol, 7); got != 'a' {
		t.Fatalf("the reverted volume has %q", got)
	}
	n.must(write(vol, 7, 1, 'c'))
	// Stale metadata still lists the revert as pending.
	if err := cloneBack(100); !errors.Is(err, block.ErrPrecondition) || read(t, vol, 7) != 'c' {
		t.Errorf("after new writes: %v", err)
	}
}

func TestSealNeverRevivesADiscardedImage(t *testing.T) {
	for name, admitted := range map[string]block.Generation{"a member that was down": 6, "no member": 0} {
		t.Run(name, func(t *testing.T) { synctest.Test(t, func(t *testing.T) { sealDiscarded(t, admitted) }) })
	}
}

func sealDiscarded(t *testing.T, admitted block.Generation) {
	n, s, reverts, vol, _ := revertLab(t)
	reverts.generation, reverts.err = 5, block.ErrNotFound
	_, err := n.replica(s, vol.desc, 0).Seal(t.Context(), block.Seal{Generation: 7, Admitted: admitted, Size: vol.desc.Size})
	if !errors.Is(err, block.ErrUnavailable) || errors.Is(err, block.ErrNotFound) {
		t.Fatalf("without an answer from the metadata service: %v", err)
	}
	reverts.err = nil
	if _, sealed := n.admitted(s, vol, 7, admitted, 0); sealed.Generation != 0 || len(sealed.Lost) != block.ExtentsPerGroup {
		t.Errorf("the old image survived: %+v", sealed)
	}
	if left := vol.disk.Quarantined(); len(left) > 0 {
		t.Errorf("%v remain in quarantine", left)
	}
}

func TestDiffRefusesARolledBackImage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n, s, _, _, snap := revertLab(t)
		m, err := block.NewChangeMap(0, extent)
		n.must(err)
		if err := s.Diff(t.Context(), snap.Disk(), InSyncImage{}, InSyncImage{Volume: snap.desc.ID, Admitted: 3}, m); !errors.Is(err, block.ErrStale) {
			t.Errorf("got %v", err)
		}
	})
}
