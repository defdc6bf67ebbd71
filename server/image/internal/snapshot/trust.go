package snapshot

import (
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/index"
	"github.com/gabion-storage/gabion/server/vfs"
)

// This file decides which checksums a crash makes uncertain; see "Snapshots" in CHECKSUMS.md.

// Witnesses is the layers that prove which blocks of their base were not written before a
// crash.
type Witnesses struct {
	chain  *chain.Chain
	layers []*chain.Layer
}

// FindWitnesses selects the trusted layers whose snapshots exist. A crash can restore a deleted
// layer, for which the base had stopped saving. imageDir opens a volume's directory.
func FindWitnesses(c *chain.Chain, base index.Header, imageDir func(block.VolumeID) (vfs.Dir, error)) *Witnesses {
	return &Witnesses{c, slices.DeleteFunc(c.Layers(), func(l *chain.Layer) bool {
		if uint32(l.Number) > base.Pairing.Trusted {
			return true
		}
		dir, err := imageDir(l.Volume)
		if err != nil {
			return true
		}
		defer dir.Close()
		h, err := index.ReadNewestHeader(dir)
		return err != nil || h.Link != index.Link{Chain: base.Link.Chain, Layer: uint32(l.Number)}
	})}
}

// openTrust is called when a base is opened, before any page of checksums is loaded.
func (i *SourceImage) openTrust(c *chain.Chain) {
	if uncertain, _ := i.Coverage.LostPages(); !uncertain {
		c.SetTrusted(c.Newest())
		return
	}
	if c.AwaitsBaseSync() { // the last close has dropped pages that an edit relies on
		c.SetTrusted(0)
		return
	}
	w := FindWitnesses(c, i.Headers.Current(), func(id block.VolumeID) (vfs.Dir, error) {
		return i.Disk.Volumes.OpenDir(id.String())
	})
	i.Coverage.SetWitnesses(w)
	last := c.Newest()
	for _, l := range c.Layers() {
		if !slices.Contains(w.layers, l) {
			last = min(last, l.Number-1)
		}
	}
	c.SetTrusted(last)
}

// WithdrawTrust is called when the cache drops a page that a snapshot may rely on.
func (i *SourceImage) WithdrawTrust() {
	if h := i.BaseChain(); h != nil {
		h.Chain.SetTrusted(0)
	}
}

// syncWithSums makes the data and the checksums durable. Unless uncertain pages remain, the layers
// that existed before become trusted. The next header records that.
func (i *SourceImage) syncWithSums() error {
	h := i.BaseChain()
	var newest chain.Number
	if h != nil {
		newest = h.Chain.Newest()
	}
	if err := i.Sums.FlushAll(); err != nil { // first, because an uncertain page counts until it is written
		return err
	}
	uncertain, dropped := i.Coverage.LostPages()
	if err := i.Sync(); err != nil {
		return err
	}
	if err := i.Checkpoint(index.NoRegions); err != nil || uncertain || h == nil {
		return err
	}
	i.Coverage.UnlessDroppedSince(dropped, func() { h.Chain.SetTrusted(max(h.Chain.Trusted(), newest)) })
	return nil
}

// StoreTrust durably makes all layers of a base trusted, unless uncertain pages remain.
func (i *SourceImage) StoreTrust() error {
	h := i.BaseChain()
	if uncertain, _ := i.Coverage.LostPages(); uncertain || h == nil || !i.Coverage.MayHaveSums() {
		return nil
	}
	if h.Chain.Trusted() < h.Chain.Newest() {
		if err := i.syncWithSums(); err != nil {
			return err
		}
	}
	if chain.Number(i.Headers.Current().Pairing.Trusted) == h.Chain.Trusted() {
		return nil
	}
	_, err := i.storePairing(0)
	return err
}

// Unchanged returns the blocks of a range that a layer reads from the base.
func (w *Witnesses) Unchanged(r grid.Range) grid.Ranges {
	set, _ := w.chain.Unchanged(r, w.layers) // an unreadable index proves nothing
	return set
}
