package snapshot

import (
	"errors"
	"slices"
	"sync/atomic"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/index"
	"github.com/gabion-storage/gabion/server/image/internal/plain"
	"github.com/gabion-storage/gabion/server/vfs"
)

// SourceImage is the content of a plain image, which is the base of a chain as soon as it has
// joined one. It gives the plain image its hooks for snapshots.
type SourceImage struct {
	*plain.Image
	histories *Histories
	baseOf    atomic.Pointer[History] // nil until it joins a chain
}

// OpenSource registers the hooks of a plain image that is being opened, and attaches it to the
// chain that its header names.
func (s *Histories) OpenSource(p *plain.Image, upkeep plain.WriteUpkeep) (*SourceImage, error) {
	i := &SourceImage{Image: p, histories: s}
	p.Register(i, upkeep)
	if err := i.openAsBase(); err != nil {
		return nil, err
	}
	if err := i.Resume(); err != nil { // a base has resumed before it attached itself
		return nil, err
	}
	return i, nil
}

// Close detaches the image from its chain, and closes its files. No operation may be running.
func (i *SourceImage) Close() {
	if h := i.BaseChain(); h != nil {
		h.attach(nil)
		if i.Disk.Err() == nil {
			_ = h.Chain.Rest(i.AsBase()) // after a failure, the journal stays valid
		}
		if i.Disk.Err() == nil {
			_, _ = i.storePairing(0) // an older one is valid too
		}
	}
	i.Image.Close()
}

// Checkpoint also makes the layers trusted, if it is the periodic one.
func (i *SourceImage) Checkpoint(which index.Selection) error {
	if err := i.Image.Checkpoint(which); err != nil || which != index.AgedRegions {
		return err
	}
	return i.StoreTrust()
}

// IsBase reports whether the image has joined a chain.
func (i *SourceImage) IsBase() bool { return i.BaseChain() != nil }

// LayerIn returns nil: the image is no layer of any chain.
func (i *SourceImage) LayerIn(*History) *Logged { return nil }

// BaseChain returns the chain that the image is the base of, or nil.
func (i *SourceImage) BaseChain() *History { return i.baseOf.Load() }

// Join makes a plain image the base of a chain in memory, unless it is one. It returns nil if no
// chain is vacant and create is not set.
func (i *SourceImage) Join(create bool) *History {
	joining := i.histories.joining(i.ID)
	joining.Lock()
	defer joining.Unlock()
	for i.BaseChain() == nil {
		h := i.histories.vacant(i.ID, create)
		if h == nil {
			break
		}
		// Once a snapshot is taken, only a sweep finds stray extent groups.
		if h.attach(i) && len(i.histories.StrayExtentGroups(i.Handle)) > 0 {
			h.MayReclaim.Store(true)
		}
	}
	return i.BaseChain()
}

// JoinDurably makes a sealed image the base of its chain, and stores the link in its header.
func (i *SourceImage) JoinDurably(create bool) error {
	if !i.Headers.Sealed() || i.Join(create) == nil {
		return nil
	}
	return i.storeLink()
}

// storeLink makes both header slots of a plain image name its chain, or none.
func (i *SourceImage) storeLink() error {
	h := i.BaseChain()
	if h == nil {
		return i.Headers.StoreLink(index.Link{})
	}
	err := i.Headers.StoreLink(index.Link{Chain: h.ID})
	if err == nil && !i.Retired() {
		h.Linked.Store(true)
	}
	return err
}

// openAsBase attaches an image that is being opened to the chain that its header names.
func (i *SourceImage) openAsBase() error {
	id := i.Headers.Current().Link.Chain
	if id == (index.ChainID{}) {
		return i.storeLink()
	}
	h, err := i.histories.open(id)
	if errors.Is(err, block.ErrCorrupt) || err == nil && h.Retired.Exists.Load() != i.Retired() {
		return i.storeLink() // its snapshots, if it has any, report the damage
	}
	if err != nil {
		return err
	}
	if err := i.Headers.CheckPairing(h.Chain.Progress(), h.Chain.BaseRevision()); err != nil {
		i.Disk.Log.Error("the snapshots of a volume are lost on this disk", "disk_id", i.Disk.Name, "volume_id", i.ID.String(), "err", err)
		return i.storeLink()
	}
	i.baseOf.Store(h)
	i.openTrust(h.Chain)
	if err := i.Resume(); err != nil {
		return err
	}
	if err := errors.Join(h.Chain.Recover(i.AsBase()), i.storeLink()); err != nil {
		return err
	}
	if !h.HasBase.Load() {
		i.noteLostExtents(i.Index.LostAtOpen())
	}
	if !h.attach(i) {
		return ErrChainGone
	}
	return nil
}

// reverting reports whether the image is a retired base that an attempt plans to reuse.
func (i *SourceImage) reverting() bool {
	h := i.BaseChain()
	return h != nil && h.Retired.Cloning.Load() > 0 && i.Retired()
}

// PairedWith brings a base's pairing up to date.
func PairedWith(p index.Pairing, c *chain.Chain) index.Pairing {
	return index.Pairing{Progress: c.Progress(), Revision: max(p.Revision, c.BaseRevision()), Trusted: uint32(c.Trusted())}
}

// PairingFor returns the pairing of a header that is about to be written.
func (i *SourceImage) PairingFor(next index.Header) index.Pairing {
	if h := i.BaseChain(); h != nil && next.Link.Chain == h.ID {
		return PairedWith(next.Pairing, h.Chain)
	}
	return index.Pairing{}
}

func (b Base) Revise() (uint64, error) {
	if err := b.image.storeLink(); err != nil {
		return 0, err
	}
	return b.image.storePairing(1)
}

// storePairing updates the header of a base, and raises its revision by some amount. It skips a
// reverted image before its first seal: that has not changed, and would count as sealed.
func (i *SourceImage) storePairing(raise uint64) (revision uint64, err error) {
	return i.Headers.StorePairing(raise, i.Headers.Sealed() || i.Retired())
}

// The following decides which checksums a crash makes uncertain; see "Snapshots" in CHECKSUMS.md.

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
