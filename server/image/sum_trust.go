package image

import (
	"slices"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/vfs"
)

// This file decides which checksums a crash makes uncertain; see "Snapshots" in CHECKSUMS.md.

// witnesses is the layers that prove which blocks of their base were not written before a crash.
type witnesses struct {
	chain  *chain.Chain
	layers []*chain.Layer
}

// findWitnesses selects the trusted layers whose snapshots exist. A crash can restore a deleted layer,
// for which the base had stopped saving.
func findWitnesses(c *chain.Chain, base header, imageDir func(block.VolumeID) (vfs.Dir, error)) *witnesses {
	return &witnesses{c, slices.DeleteFunc(c.Layers(), func(l *chain.Layer) bool {
		if l.Number > base.pairing.trusted {
			return true
		}
		dir, err := imageDir(l.Volume)
		if err != nil {
			return true
		}
		defer dir.Close()
		h, err := readNewestHeader(dir)
		return err != nil || h.link != link{base.link.chain, l.Number}
	})}
}

// distrust makes the checksums of a stored page uncertain where data may have changed: in some regions,
// except for the blocks that a witness reads. It may block if there are witnesses.
func (l sumLayout) distrust(p *sumPage, number int64, regions uint64, w *witnesses) {
	start, end := l.span(number)
	changed := grid.Ranges{{Off: start, End: end}}
	if w != nil {
		unchanged, _ := w.chain.Unchanged(changed[0], w.layers) // an unreadable index proves nothing
		changed = changed.Without(unchanged)
	}
	for at := range changed.Blocks {
		n := int((at - start) / grid.Grain)
		if e := p.get(n); e.state == trusted && regions>>(at%l.ExtentSize/l.RegionSize())&1 != 0 {
			p.set(n, entry{e.sum, uncertain})
		}
	}
}

// openTrust is called when a base is opened, before any page of checksums is loaded.
func (i *Image) openTrust(c *chain.Chain) {
	x := &i.index
	if len(x.uncertain) == 0 {
		c.SetTrusted(c.Newest())
		return
	}
	if c.AwaitsBaseSync() { // the last close has dropped pages that an edit relies on
		c.SetTrusted(0)
		return
	}
	x.witnesses = findWitnesses(c, x.header, func(id block.VolumeID) (vfs.Dir, error) {
		return i.disk.volumes.OpenDir(id.String())
	})
	last := c.Newest()
	for _, l := range c.Layers() {
		if !slices.Contains(x.witnesses.layers, l) {
			last = min(last, l.Number-1)
		}
	}
	c.SetTrusted(last)
}

// withdrawTrust is called with mu held when the cache drops a page that a snapshot may rely on.
func (x *index) withdrawTrust() {
	x.witnesses = nil
	x.dropped++
	if h := x.history.Load(); h != nil {
		h.chain.SetTrusted(0)
	}
}

func (x *index) lostPages() (uncertain bool, dropped uint64) {
	x.mu.Lock()
	defer x.mu.Unlock()
	return len(x.uncertain) > 0, x.dropped
}

// syncWithSums makes the data and the checksums durable. Unless uncertain pages remain, the layers that
// existed before become trusted. The next header records that.
func (i *Image) syncWithSums() error {
	x, h := &i.index, i.history()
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
	x.mu.Lock()
	defer x.mu.Unlock()
	if x.dropped == dropped {
		h.chain.SetTrusted(max(h.chain.Trusted(), newest))
	}
	return nil
}

// storeTrust durably makes all layers of a base trusted, unless uncertain pages remain.
func (i *Image) storeTrust() error {
	x, h := &i.index, i.history()
	if uncertain, _ := x.lostPages(); uncertain || h == nil || !x.mayHaveSums() {
		return nil
	}
	if h.chain.Trusted() < h.chain.Newest() {
		if err := i.syncWithSums(); err != nil {
			return err
		}
	}
	x.turn.Lock()
	stored := x.header.pairing.trusted
	x.turn.Unlock()
	if stored == h.chain.Trusted() {
		return nil
	}
	_, err := i.storePairing(0)
	return err
}

// touchUncertain loads the uncertain pages of an extent, so that the next checkpoint rewrites them.
func (i *Image) touchUncertain(e block.ExtentIndex) error {
	x := &i.index
	x.mu.Lock()
	pages := x.uncertainPages(e)
	x.mu.Unlock()
	return i.sums.touch(pages)
}
