package image

import (
	"slices"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/vfs"
)

// This file decides which checksums a crash makes uncertain; see "Snapshots" in CHECKSUMS.md.

// witnessLayers is the layers that prove which blocks of their base were not written before a crash.
type witnessLayers struct {
	chain  *chain.Chain
	layers []*chain.Layer
}

// findWitnesses selects the trusted layers whose snapshots exist. A crash can restore a deleted layer,
// for which the base had stopped saving.
func findWitnesses(c *chain.Chain, base header, imageDir func(block.VolumeID) (vfs.Dir, error)) *witnessLayers {
	return &witnessLayers{c, slices.DeleteFunc(c.Layers(), func(l *chain.Layer) bool {
		if uint32(l.Number) > base.pairing.trusted {
			return true
		}
		dir, err := imageDir(l.Volume)
		if err != nil {
			return true
		}
		defer dir.Close()
		h, err := readNewestHeader(dir)
		return err != nil || h.link != link{chain: base.link.chain, layer: uint32(l.Number)}
	})}
}

// openTrust is called when a base is opened, before any page of checksums is loaded.
func (i *sourceImage) openTrust(c *chain.Chain) {
	x := i.index
	if uncertain, _ := x.lostPages(); !uncertain {
		c.SetTrusted(c.Newest())
		return
	}
	if c.AwaitsBaseSync() { // the last close has dropped pages that an edit relies on
		c.SetTrusted(0)
		return
	}
	w := findWitnesses(c, x.Header(), func(id block.VolumeID) (vfs.Dir, error) {
		return i.disk.volumes.OpenDir(id.String())
	})
	x.setWitnesses(w)
	last := c.Newest()
	for _, l := range c.Layers() {
		if !slices.Contains(w.layers, l) {
			last = min(last, l.Number-1)
		}
	}
	c.SetTrusted(last)
}

// withdrawTrust is called when the cache drops a page that a snapshot may rely on.
func (i *sourceImage) withdrawTrust() {
	if h := i.baseChain(); h != nil {
		h.chain.SetTrusted(0)
	}
}

// syncWithSums makes the data and the checksums durable. Unless uncertain pages remain, the layers that
// existed before become trusted. The next header records that.
func (i *sourceImage) syncWithSums() error {
	x, h := i.index, i.baseChain()
	var newest chain.Number
	if h != nil {
		newest = h.chain.Newest()
	}
	if err := i.sums.flushAll(); err != nil { // first, because an uncertain page counts until it is written
		return err
	}
	uncertain, dropped := x.lostPages()
	if err := i.sync(); err != nil {
		return err
	}
	if err := i.checkpoint(noRegions); err != nil || uncertain || h == nil {
		return err
	}
	x.unlessDroppedSince(dropped, func() { h.chain.SetTrusted(max(h.chain.Trusted(), newest)) })
	return nil
}

// storeTrust durably makes all layers of a base trusted, unless uncertain pages remain.
func (i *sourceImage) storeTrust() error {
	x, h := i.index, i.baseChain()
	if uncertain, _ := x.lostPages(); uncertain || h == nil || !x.mayHaveSums() {
		return nil
	}
	if h.chain.Trusted() < h.chain.Newest() {
		if err := i.syncWithSums(); err != nil {
			return err
		}
	}
	if chain.Number(x.Header().pairing.trusted) == h.chain.Trusted() {
		return nil
	}
	_, err := i.storePairing(0)
	return err
}

// unchanged returns the blocks of a range that a layer reads from the base.
func (w *witnessLayers) unchanged(r grid.Range) grid.Ranges {
	set, _ := w.chain.Unchanged(r, w.layers) // an unreadable index proves nothing
	return set
}
