package metadata

import (
	"crypto/sha256"
	"io"
)

// checkTransition is metadatatest.CheckTransition, which this package's own tests cannot import.
var checkTransition func(from, to *View) error

// SetTransitionCheck lets an external test file set checkTransition.
func SetTransitionCheck(check func(from, to *View) error) { checkTransition = check }

// hashOf is the digest of a state: equal states have equal hashes.
func hashOf(v *View) [sha256.Size]byte {
	e := &encoder{w: io.Discard, digest: sha256.New()}
	e.state(v)
	return [sha256.Size]byte(e.digest.Sum(nil))
}
