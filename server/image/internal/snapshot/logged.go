package snapshot

import (
	"errors"
	"fmt"
	"slices"
	"sync/atomic"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/index"
	"github.com/gabion-storage/gabion/server/image/internal/plain"
	"github.com/gabion-storage/gabion/server/image/internal/volume"
)

// Logged is the content of a logged snapshot. It takes the place of head.img and head.sum.
type Logged struct {
	*volume.Handle
	History  *History
	Layer    *chain.Layer
	Verifies atomic.Bool // checksums are on
}

// OpenLogged finds the layer of a snapshot that is being opened, and registers its hooks.
// ErrCorrupt: the chain or its base is missing or damaged.
func (s *Histories) OpenLogged(v *volume.Handle) (*Logged, error) {
	stored := v.Headers.Current()
	h, err := s.open(stored.Link.Chain)
	if err != nil {
		return nil, err
	}
	layer, err := findLayer(h.Chain, stored.Link, v.ID)
	if err != nil {
		return nil, err
	}
	if layer.Revision() < stored.Pairing.Revision {
		return nil, fmt.Errorf("%w: %w", block.ErrCorrupt, index.ErrOlderChain)
	}
	l := &Logged{Handle: v, History: h, Layer: layer}
	v.Index.Register(l, l)
	v.SetSpaceUser(l)
	return l, h.CheckBase()
}

func findLayer(c *chain.Chain, place index.Link, id block.VolumeID) (*chain.Layer, error) {
	layers := c.Layers()
	n := slices.IndexFunc(layers, func(l *chain.Layer) bool { return l.Number == chain.Number(place.Layer) && l.Volume == id && !l.Broken })
	if n < 0 {
		return nil, fmt.Errorf("%w: layer %d of %s/%s is missing or broken", block.ErrCorrupt, place.Layer, SnapshotsDir, place.Chain)
	}
	return layers[n], nil
}

// Insert gives an arriving snapshot a layer in a chain of its source, and has create make its image
// there. live returns the chain that the source's image is the base of, if it can be one.
func (s *Histories) Insert(
	source, id block.VolumeID, older []block.VolumeID, live func() (*History, error), create func(index.Link) error,
) error {
	for {
		h, err := s.historyFor(source, live)
		if err == nil {
			err = h.Borrow(func(b chain.Base) error { return h.insert(b, id, older, create) })
		}
		if !errors.Is(err, ErrChainGone) {
			return err
		}
	}
}

func (h *History) insert(b chain.Base, id block.VolumeID, older []block.VolumeID, create func(index.Link) error) error {
	layer := h.Chain.Insert(id, older)
	err := h.Chain.Commit(b)
	if err == nil {
		err = create(index.Link{Chain: h.ID, Layer: uint32(layer.Number)})
	}
	if err != nil && h.Disk.Err() == nil {
		return errors.Join(err, layer.Delete())
	}
	return err
}

// Edit borrows the base for a change, which may have failed the disk if it returns ErrIO.
func (l *Logged) Edit(change func(chain.Base) error) error {
	return l.Disk.FailOnIOError(l.History.Borrow(change))
}

// Commit makes the chain's edits durable. After ErrNoSpace, they are still in memory.
func (l *Logged) Commit() error { return l.Edit(l.History.Chain.Commit) }

// FreeAll makes extents read as zeros, durably.
func (l *Logged) FreeAll(extents []block.ExtentIndex) error {
	return l.Edit(func(b chain.Base) error {
		for _, e := range extents {
			if err := l.Layer.Mask(b, l.Index.RangeOf(e)); err != nil {
				return err
			}
		}
		return l.History.Chain.Commit(b)
	})
}

// ReclaimExtentGroups frees what the base has kept for extent groups that the snapshot has given up.
func (l *Logged) ReclaimExtentGroups(groups []block.GroupIndex) error {
	return l.Edit(func(b chain.Base) error {
		if i := BaseImage(b); i != nil {
			return i.ReclaimExtentGroups(groups)
		}
		return nil
	})
}

// Sync makes the finished writes durable.
func (l *Logged) Sync() error { return l.SyncWith(l.Commit) }

// SetChecksums turns verification on or off.
func (l *Logged) SetChecksums(on bool) error {
	l.Verifies.Store(on)
	l.Layer.SetChecked(on)
	return nil
}

// CanReconcile reports whether a primary can safely repair bad blocks by comparing replicas.
// Without checksums, it might copy a bad block that can be read to the others.
func (l *Logged) CanReconcile(damage chain.Damage) bool { return l.Verifies.Load() || !damage.Mismatch }

// Preload makes the file system read the extent maps of the base.
func (l *Logged) Preload() {
	_ = l.History.Borrow(func(b chain.Base) error {
		if i := BaseImage(b); i != nil {
			i.Preload()
		}
		return nil
	})
}

// LayerIn returns the snapshot if it is a layer of a chain, and otherwise nil.
func (l *Logged) LayerIn(h *History) *Logged {
	if l.History != h {
		return nil
	}
	return l
}

// A logged snapshot has no files for its data, is no base, and may wait in every request. It
// therefore has little or no work for the following operations and hooks.

// Extend has nothing to do, because a layer has no length.
func (l *Logged) Extend(int64, int64, func() error) error { return nil }

// TakesNoSpace is always true, because an unwritten extent has no blocks in a layer.
func (l *Logged) TakesNoSpace(block.GroupIndex) bool { return true }

// ExtentsChanged has nothing to do, because a layer is not preallocated.
func (l *Logged) ExtentsChanged([]block.ExtentIndex) {}

// Saved is always true, because the chain keeps the other layers exact during an edit.
func (l *Logged) Saved(grid.Range) bool { return true }

// Save has nothing to do; see Saved.
func (l *Logged) Save(index.Change) error { return nil }

// HasSnapshots is always false.
func (l *Logged) HasSnapshots() bool { return false }

// WithdrawTrust has nothing to do.
func (l *Logged) WithdrawTrust() {}

// PairingFor returns the layer's revision.
func (l *Logged) PairingFor(index.Header) index.Pairing {
	return index.Pairing{Revision: l.Layer.Revision()}
}

// Blank makes extents read as zeros, durably.
func (l *Logged) Blank(extents []block.ExtentIndex, _ bool, _ func() error) (summed bool, err error) {
	return false, l.FreeAll(extents)
}

// DropSums records that an extent has no pages of checksums.
func (l *Logged) DropSums(e block.ExtentIndex) error {
	l.Coverage.MarkUncovered(e, true)
	return nil
}

// NoteReserved has nothing to do.
func (l *Logged) NoteReserved(*block.IO) {}

// OverwritesInPlace is always false, because a log only grows.
func (l *Logged) OverwritesInPlace(*block.IO) bool { return false }

// Submit has nothing to start.
func (l *Logged) Submit(bool) {}

// Checkpoint has nothing to do, because a layer has no stale bits.
func (l *Logged) Checkpoint(index.Selection) error { return nil }

// Vacate has nothing to do, like the next two methods: they concern a base.
func (l *Logged) Vacate([]block.GroupIndex, []block.ExtentIndex) error { return nil }

// PreserveBlank has nothing to do.
func (l *Logged) PreserveBlank([]block.GroupIndex) error { return nil }

// JoinDurably has nothing to do.
func (l *Logged) JoinDurably(bool) error { return nil }

// BaseChain returns nil.
func (l *Logged) BaseChain() *History { return nil }

// Maintain has no files to run a task on.
func (l *Logged) Maintain(func(*plain.Image) error) error { return nil }

// Close has no files to close.
func (l *Logged) Close() {}
