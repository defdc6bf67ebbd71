package image

import "github.com/gabion-storage/gabion/server/image/internal/chain"

// pairedWith brings a base's pairing up to date.
func pairedWith(p pairing, c *chain.Chain) pairing {
	return pairing{progress: c.Progress(), revision: max(p.revision, c.BaseRevision()), trusted: uint32(c.Trusted())}
}

// pairingFor returns the pairing of a header that is about to be written.
func (i *sourceImage) pairingFor(next header) pairing {
	if h := i.baseChain(); h != nil && next.link.chain == h.id {
		return pairedWith(next.pairing, h.chain)
	}
	return pairing{}
}

func (b base) Revise() (uint64, error) {
	if err := b.image.storeLink(); err != nil {
		return 0, err
	}
	return b.image.storePairing(1)
}

// storePairing updates the header of a base, and raises its revision by some amount. It skips a
// reverted image before its first seal: that has not changed, and would count as sealed.
func (i *sourceImage) storePairing(raise uint64) (revision uint64, err error) {
	return i.index.storePairing(raise, i.index.Sealed() || i.retired())
}
