package image

import (
	"errors"
	"sync/atomic"

	"github.com/gabion-storage/gabion/server/block"
)

// sourceImage is the content of a plain image, which is the base of a chain as soon as it has joined one.
// It gives the plain image its hooks for snapshots.
type sourceImage struct {
	*plain
	histories *histories
	baseOf    atomic.Pointer[history] // nil until it joins a chain
}

// openSource registers the hooks of a plain image that is being opened, and attaches it to the chain that
// its header names.
func (s *histories) openSource(p *plain, upkeep writeUpkeep) (*sourceImage, error) {
	i := &sourceImage{plain: p, histories: s}
	p.Register(i, upkeep)
	if err := i.openAsBase(); err != nil {
		return nil, err
	}
	return i, nil
}

// Close detaches the image from its chain, and closes its files. No operation may be running.
func (i *sourceImage) Close() {
	if h := i.baseChain(); h != nil {
		h.attach(nil)
		if i.disk.Err() == nil {
			_ = h.chain.Rest(i.asBase()) // after a failure, the journal stays valid
		}
		if i.disk.Err() == nil {
			_, _ = i.storePairing(0) // an older one is valid too
		}
	}
	i.plain.Close()
}

// checkpoint also makes the layers trusted, if it is the periodic one.
func (i *sourceImage) checkpoint(which selection) error {
	if err := i.plain.checkpoint(which); err != nil || which != agedRegions {
		return err
	}
	return i.storeTrust()
}

// isBase reports whether the image has joined a chain.
func (i *sourceImage) isBase() bool { return i.baseChain() != nil }

// layerIn returns nil: the image is no layer of any chain.
func (i *sourceImage) layerIn(*history) *logged { return nil }

// baseChain returns the chain that the image is the base of, or nil.
func (i *sourceImage) baseChain() *history { return i.baseOf.Load() }

// join makes a plain image the base of a chain in memory, unless it is one. It returns nil if no chain
// is vacant and create is not set.
func (i *sourceImage) join(create bool) *history {
	joining := i.histories.joining(i.id)
	joining.Lock()
	defer joining.Unlock()
	for i.baseChain() == nil {
		h := i.histories.vacant(i.id, create)
		if h == nil {
			break
		}
		if h.attach(i) && len(i.histories.strayRuns(i.handle)) > 0 { // once a snapshot is taken, only a sweep finds them
			h.mayReclaim.Store(true)
		}
	}
	return i.baseChain()
}

// joinDurably is join for any sealed image, with the link in its header.
func (i *sourceImage) joinDurably(create bool) error {
	if !i.index.Sealed() || i.join(create) == nil {
		return nil
	}
	return i.storeLink()
}

// storeLink makes both header slots of a plain image name its chain, or none.
func (i *sourceImage) storeLink() error {
	h := i.baseChain()
	if h == nil {
		return i.index.storeLink(link{})
	}
	err := i.index.storeLink(link{chain: h.id})
	if err == nil && !i.retired() {
		h.linked.Store(true)
	}
	return err
}

// openAsBase attaches an image that is being opened to the chain that its header names.
func (i *sourceImage) openAsBase() error {
	id := i.index.Header().link.chain
	if id == (chainID{}) {
		return i.storeLink()
	}
	h, err := i.histories.open(id)
	if errors.Is(err, block.ErrCorrupt) || err == nil && h.retired.exists.Load() != i.retired() {
		return i.storeLink() // its snapshots, if it has any, report the damage
	}
	if err != nil {
		return err
	}
	if err := i.index.checkPairing(h.chain.Progress(), h.chain.BaseRevision()); err != nil {
		i.disk.log.Error("the snapshots of a volume are lost on this disk", "disk_id", i.disk.name, "volume_id", i.id.String(), "err", err)
		return i.storeLink()
	}
	i.baseOf.Store(h)
	i.openTrust(h.chain)
	if err := errors.Join(h.chain.Recover(i.asBase()), i.storeLink()); err != nil {
		return err
	}
	if !h.hasBase.Load() {
		i.noteLostExtents(i.index.lostAtOpen())
	}
	if !h.attach(i) {
		return errChainGone
	}
	return nil
}

// reverting reports whether the image is a retired base that an attempt plans to reuse.
func (i *sourceImage) reverting() bool {
	h := i.baseChain()
	return h != nil && h.retired.cutting.Load() > 0 && i.retired()
}
