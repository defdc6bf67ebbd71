package image

import (
	"errors"
	"fmt"
	"slices"
	"sync/atomic"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
)

// logged is the content of a logged snapshot. It takes the place of head.img and head.sum.
type logged struct {
	*handle
	history  *history
	layer    *chain.Layer
	verifies atomic.Bool // checksums are on
}

// openLogged finds the layer of a snapshot that is being opened, and registers its hooks. ErrCorrupt: the
// chain or its base is missing or damaged.
func (s *histories) openLogged(v *handle) (*logged, error) {
	stored := v.index.Header()
	h, err := s.open(stored.link.chain)
	if err != nil {
		return nil, err
	}
	layer, err := findLayer(h.chain, stored.link, v.id)
	if err != nil {
		return nil, err
	}
	if layer.Revision() < stored.pairing.revision {
		return nil, fmt.Errorf("%w: %w", block.ErrCorrupt, errOlderChain)
	}
	l := &logged{handle: v, history: h, layer: layer}
	v.index.register(l, l)
	v.setSpaceUser(l)
	return l, h.checkBase()
}

func findLayer(c *chain.Chain, place link, id block.VolumeID) (*chain.Layer, error) {
	layers := c.Layers()
	n := slices.IndexFunc(layers, func(l *chain.Layer) bool { return l.Number == chain.Number(place.layer) && l.Volume == id && !l.Broken })
	if n < 0 {
		return nil, fmt.Errorf("%w: layer %d of %s/%s is missing or broken", block.ErrCorrupt, place.layer, snapshotsDir, place.chain)
	}
	return layers[n], nil
}

// insert gives an arriving snapshot a layer in a chain of its source, and has create make its image there.
// live returns the chain that the source's image is the base of, if it can be one.
func (s *histories) insert(source, id block.VolumeID, older []block.VolumeID, live func() (*history, error), create func(link) error) error {
	for {
		h, err := s.historyFor(source, live)
		if err == nil {
			err = h.borrow(func(b chain.Base) error { return h.insert(b, id, older, create) })
		}
		if !errors.Is(err, errChainGone) {
			return err
		}
	}
}

func (h *history) insert(b chain.Base, id block.VolumeID, older []block.VolumeID, create func(link) error) error {
	layer := h.chain.Insert(id, older)
	err := h.chain.Commit(b)
	if err == nil {
		err = create(link{chain: h.id, layer: uint32(layer.Number)})
	}
	if err != nil && h.disk.Err() == nil {
		return errors.Join(err, layer.Delete())
	}
	return err
}

// edit borrows the base for a change, which may have failed the disk if it returns ErrIO.
func (l *logged) edit(change func(chain.Base) error) error {
	return l.disk.failOnIOError(l.history.borrow(change))
}

// commit makes the chain's edits durable. After ErrNoSpace, they are still in memory.
func (l *logged) commit() error { return l.edit(l.history.chain.Commit) }

// freeAll makes extents read as zeros, durably.
func (l *logged) freeAll(extents []block.ExtentIndex) error {
	return l.edit(func(b chain.Base) error {
		for _, e := range extents {
			if err := l.layer.Mask(b, l.index.rangeOf(e)); err != nil {
				return err
			}
		}
		return l.history.chain.Commit(b)
	})
}

// reclaimRuns frees what the base has kept for extent groups that the snapshot has given up.
func (l *logged) reclaimRuns(runs []block.RunIndex) error {
	return l.edit(func(b chain.Base) error {
		if i := baseImage(b); i != nil {
			return i.reclaimRuns(runs)
		}
		return nil
	})
}

// sync makes the finished writes durable.
func (l *logged) sync() error { return l.syncWith(l.commit) }

// setChecksums turns verification on or off.
func (l *logged) setChecksums(on bool) error {
	l.verifies.Store(on)
	l.layer.SetChecked(on)
	return nil
}

// canReconcile reports whether a primary can safely repair bad blocks by comparing replicas. Without
// checksums, it might copy a bad block that can be read to the others.
func (l *logged) canReconcile(damage chain.Damage) bool { return l.verifies.Load() || !damage.Mismatch }

// allocated returns the space that the layer takes, in bytes.
func (l *logged) allocated() (int64, error) { return l.layer.Allocated() }

// preload makes the file system read the extent maps of the base.
func (l *logged) preload() {
	_ = l.history.borrow(func(b chain.Base) error {
		if i := baseImage(b); i != nil {
			i.preload()
		}
		return nil
	})
}

// layerIn returns the snapshot if it is a layer of a chain, and otherwise nil.
func (l *logged) layerIn(h *history) *logged {
	if l.history != h {
		return nil
	}
	return l
}
