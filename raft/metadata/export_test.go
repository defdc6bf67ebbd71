package metadata

import (
	"crypto/sha256"
	"io"
	"slices"
)

// PublicTransitionCheck is metadatatest.CheckTransition, which this package's own tests cannot
// import. An external test file sets it.
var PublicTransitionCheck func(from, to *View) error

// checkTransition also checks what other packages cannot read.
func checkTransition(from, to *View) error {
	if len(to.numbered) < len(from.numbered) || !slices.Equal(to.numbered[:len(from.numbered)], from.numbered) {
		return broken("disks changed their numbers")
	}
	for id, index := range entries(from.tombstones) {
		if now, ok := to.Tombstone(id); !ok || now != index {
			return broken("the tombstone of %s changed", id)
		}
	}
	return PublicTransitionCheck(from, to)
}

// hashOf is the digest of a state: equal states have equal hashes.
func hashOf(v *View) [sha256.Size]byte {
	e := &encoder{w: io.Discard, digest: sha256.New()}
	e.state(v)
	return [sha256.Size]byte(e.digest.Sum(nil))
}
