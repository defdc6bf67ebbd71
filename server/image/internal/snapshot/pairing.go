package snapshot

import (
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/image/internal/index"
)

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
