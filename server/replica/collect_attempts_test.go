package replica

import (
	"context"
	"errors"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
)

// withoutStanding is a Registry whose Standing fails.
type withoutStanding struct{ Registry }

func (withoutStanding) Standing(context.Context, block.VolumeID, block.DiskID) (block.Generation, bool, error) {
	return 0, false, block.ErrUnavailable
}

func TestWhenTheLayerOfACrashedAttemptIsCollected(t *testing.T) {
	for name, c := range map[string]struct {
		fate                       Fate
		hasReplica, fails, deleted bool
	}{
		"the disk is no member":   {fate: Live, deleted: true},
		"the disk is a member":    {fate: Live, hasReplica: true},
		"the lookup fails":        {fate: Live, fails: true},
		"the snapshot is unknown": {fate: Unknown},
		"the snapshot is deleted": {fate: Tombstone, hasReplica: true, deleted: true},
	} {
		t.Run(name, func(t *testing.T) {
			n := newNode(t, "/a")
			if c.fails {
				n.cfg.Registry = withoutStanding{n.fates}
			}
			s := n.open()
			source := n.sealed(s, volume(), 1)
			clone := snapshot(source, 0, 1)
			clone.Snapshot = true
			n.must(errors.Join(source.StartClone(t.Context(), 1, clone), source.FinishClone(t.Context(), 1, clone.Volume), s.Close()))
			volumes := testkit.Must(n.mem.OpenDir("/a/volumes"))
			n.must(volumes.Rename(clone.Volume.String(), volumes, ".new-attempt")) // as before the commit

			n.fates.set(clone.Volume, c.fate)
			n.fates.hasReplica = c.hasReplica
			s = n.open()
			s.collectAll(t.Context(), s.slots[0])
			if left := s.online()[0].Quarantined(); (len(left) == 0) != c.deleted {
				t.Errorf("the layers of %v are left", left)
			}
			n.must(s.Close())
		})
	}
}
