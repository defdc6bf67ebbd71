package image

import (
	"errors"

	"github.com/gabion-storage/gabion/server/image/internal/chain"
)

// pairing is the part of a header that reveals a chain of another age; see "Rollbacks" in SNAPSHOTS.md.
type pairing struct {
	progress uint64       // of the chain; only in a base
	revision uint64       // of the base, or of the snapshot's layer
	trusted  chain.Number // only in a base; see "Snapshots" in CHECKSUMS.md
}

var (
	errOlderChain = errors.New("the chain of snapshots was restored from an older copy than the image")
	errOlderBase  = errors.New("the image was restored from an older copy than its chain of snapshots")
)

// with brings a base's pairing up to date.
func (p pairing) with(c *chain.Chain) pairing {
	return pairing{c.Progress(), max(p.revision, c.BaseRevision()), c.Trusted()}
}

// pairingFor returns the pairing of a header that is about to be written.
func (x *index) pairingFor(next header) pairing {
	if x.layer != nil {
		return pairing{revision: x.layer.Revision()}
	}
	if h := x.history.Load(); h != nil && next.link.chain == h.id {
		return next.pairing.with(h.chain)
	}
	return pairing{}
}

// checkPairing returns an error unless a base that is being opened matches its chain.
func (x *index) checkPairing(c *chain.Chain) error {
	stored := x.header.pairing
	if x.olderLink != x.header.link { // the other slot is damaged, and may have been newer
		stored.revision++
	}
	switch {
	case stored.progress > c.Progress():
		return errOlderChain
	case stored.revision < c.BaseRevision():
		return errOlderBase
	}
	return nil
}

func (b base) Revise() (uint64, error) {
	if err := b.image.storeLink(); err != nil {
		return 0, err
	}
	return b.image.storePairing(1)
}

// storePairing updates the header of a base, and raises its revision by some amount. It skips a
// reverted image before its first seal: that has not changed, and would count as sealed.
func (i *Image) storePairing(raise uint64) (revision uint64, err error) {
	writable, x := i.Sealed() || i.retired(), &i.index
	x.turn.Lock()
	defer x.turn.Unlock()
	next := x.header
	if next.pairing.revision += raise; writable && x.pairingFor(next) != x.header.pairing {
		err = x.writeHeader(next)
	}
	return x.header.pairing.revision, err
}
