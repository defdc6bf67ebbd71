package image

import (
	"errors"
	"fmt"
	"strconv"
	"strings"

	"github.com/gabion-storage/gabion/server/block"
)

// chainID names a chain on its disk. The zero value stands for none.
type chainID struct {
	source block.VolumeID
	n      uint32
}

// String returns the name of the chain's directory.
func (id chainID) String() string { return fmt.Sprintf("%s.%d", id.source, id.n) }

// parseChainID is the inverse of String.
func parseChainID(name string) (id chainID, ok bool) {
	source, number, _ := strings.Cut(name, ".")
	uuid, errUUID := block.ParseUUID(source)
	n, errNumber := strconv.ParseUint(number, 10, 31)
	id = chainID{block.VolumeID{UUID: uuid}, uint32(n)}
	return id, errUUID == nil && errNumber == nil && n > 0 && id.String() == name
}

// link is an image's place in a chain.
type link struct {
	chain chainID
	layer uint32 // 0 for the base
}

// pairing is the part of a header that reveals a chain of another age; see "Rollbacks" in SNAPSHOTS.md.
type pairing struct {
	progress uint64 // of the chain; only in a base
	revision uint64 // of the base, or of the snapshot's layer
	trusted  uint32 // only in a base; see "Snapshots" in CHECKSUMS.md
}

var (
	errOlderChain = errors.New("the chain of snapshots was restored from an older copy than the image")
	errOlderBase  = errors.New("the image was restored from an older copy than its chain of snapshots")
)

// checkPairing returns an error unless a base that is being opened matches the progress and the base
// revision of its chain.
func (x *index) checkPairing(progress, revision uint64) error { return x.match(progress, revision) }

func (h *headers) match(progress, revision uint64) error {
	stored := h.header.pairing
	if h.olderLink != h.header.link { // the other slot is damaged, and may have been newer
		stored.revision++
	}
	switch {
	case stored.progress > progress:
		return errOlderChain
	case stored.revision < revision:
		return errOlderBase
	}
	return nil
}

// storeLink makes both header slots name a place in a chain, or none.
func (x *index) storeLink(wanted link) error {
	x.turn.Lock()
	defer x.turn.Unlock()
	for x.header.link != wanted || x.olderLink != wanted {
		next := x.header
		next.link = wanted
		if err := x.writeHeader(next); err != nil {
			return err
		}
	}
	return nil
}

// storePairing raises the revision by some amount and updates the pairing, if the header is writable.
// It returns the stored revision.
func (x *index) storePairing(raise uint64, writable bool) (revision uint64, err error) {
	x.turn.Lock()
	defer x.turn.Unlock()
	next := x.header
	if next.pairing.revision += raise; writable && x.keeper.pairingFor(next) != x.header.pairing {
		err = x.writeHeader(next)
	}
	return x.header.pairing.revision, err
}
