package image

import (
	"errors"
	"fmt"
	"slices"
	"sync/atomic"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
)

// logged is the content of a logged snapshot. It takes the place of head.img and head.sum.
type logged struct {
	image    *Image
	history  *history
	layer    *chain.Layer
	verifies atomic.Bool // checksums are on
}

// openLogged finds the layer of an image that is being opened.
func (i *Image) openLogged() error {
	place := i.index.Header().link
	h, err := i.disk.histories.open(place.chain)
	if err != nil {
		return err
	}
	layer, err := findLayer(h.chain, place, i.id)
	if err != nil {
		return err
	}
	if layer.Revision() < i.index.Header().pairing.revision {
		return fmt.Errorf("%w: %w", block.ErrCorrupt, errOlderChain)
	}
	i.logged = &logged{image: i, history: h, layer: layer}
	i.index.register(i.logged, i.logged)
	return h.checkBase()
}

func findLayer(c *chain.Chain, place link, id block.VolumeID) (*chain.Layer, error) {
	layers := c.Layers()
	n := slices.IndexFunc(layers, func(l *chain.Layer) bool { return l.Number == chain.Number(place.layer) && l.Volume == id && !l.Broken })
	if n < 0 {
		return nil, fmt.Errorf("%w: layer %d of %s/%s is missing or broken", block.ErrCorrupt, place.layer, snapshotsDir, place.chain)
	}
	return layers[n], nil
}

// CreateSnapshotImage is CreateImage for a logged snapshot of a source, which need not be on this disk.
// older lists the source's earlier snapshots, or the latest of them. A wrong list costs only space.
func (d *Disk) CreateSnapshotImage(desc Description, source block.VolumeID, older []block.VolumeID) (*Image, error) {
	if source.IsZero() || source == desc.ID {
		return nil, fmt.Errorf("%w: volume %s cannot be a snapshot of volume %s", block.ErrInvalid, desc.ID, source)
	}
	return d.create(desc, func() error {
		for {
			h, err := d.historyFor(source)
			if err == nil {
				err = h.borrow(func(b chain.Base) error { return h.insert(b, desc, older) })
			}
			if !errors.Is(err, errChainGone) {
				return err
			}
		}
	})
}

func (h *history) insert(b chain.Base, desc Description, older []block.VolumeID) error {
	layer := h.chain.Insert(desc.ID, older)
	err := h.chain.Commit(b)
	if err == nil {
		err = createImage(h.disk, desc, link{chain: h.id, layer: uint32(layer.Number)})
	}
	if err != nil && h.disk.Err() == nil {
		return errors.Join(err, layer.Delete())
	}
	return err
}

// edit borrows the base for a change, which may have failed the disk if it returns ErrIO.
func (l *logged) edit(change func(chain.Base) error) error {
	return l.image.disk.failOnIOError(l.history.borrow(change))
}

func (l *logged) commit() error { return l.edit(l.history.chain.Commit) }

// freeAll makes extents read as zeros, durably.
func (l *logged) freeAll(extents []block.ExtentIndex) error {
	return l.edit(func(b chain.Base) error {
		for _, e := range extents {
			if err := l.layer.Mask(b, l.image.index.rangeOf(e)); err != nil {
				return err
			}
		}
		return l.history.chain.Commit(b)
	})
}

// reclaimRuns frees what the base has kept for extent groups that the snapshot has given up.
func (l *logged) reclaimRuns(runs []block.RunIndex) error {
	return l.edit(func(b chain.Base) error {
		if b, ok := b.(base); ok {
			return b.image.reclaimRuns(runs)
		}
		return nil
	})
}

// A snapshot is no base, and its chain manages its space, so most hooks of its index have no work.

func (l *logged) extend(int64, int64, func() error) error { return nil }
func (l *logged) takesNoSpace(block.RunIndex) bool        { return true }
func (l *logged) extentsChanged([]block.ExtentIndex)      {}

func (l *logged) saved(grid.Range) bool { return true }
func (l *logged) save(change) error     { return nil }
func (l *logged) hasSnapshots() bool    { return false }
func (l *logged) withdrawTrust()        {}

func (l *logged) pairingFor(header) pairing { return pairing{revision: l.layer.Revision()} }

func (l *logged) blank(extents []block.ExtentIndex, _ bool, _ func() error) (summed bool, err error) {
	return false, l.freeAll(extents)
}

func (l *logged) dropSums(e block.ExtentIndex) error {
	l.image.index.uncovered(e, true)
	return nil
}
