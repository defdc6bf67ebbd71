package index

import (
	"errors"
	"fmt"
	"strconv"
	"strings"

	"github.com/gabion-storage/gabion/internal/block"
)

// ChainID names a chain on its disk. The zero value stands for none.
type ChainID struct {
	Source block.VolumeID
	N      uint32
}

// String returns the name of the chain's directory.
func (id ChainID) String() string { return fmt.Sprintf("%s.%d", id.Source, id.N) }

// ParseChainID is the inverse of String.
func ParseChainID(name string) (id ChainID, ok bool) {
	source, number, _ := strings.Cut(name, ".")
	uuid, errUUID := block.ParseUUID(source)
	n, errNumber := strconv.ParseUint(number, 10, 31)
	id = ChainID{block.VolumeID{UUID: uuid}, uint32(n)}
	return id, errUUID == nil && errNumber == nil && n > 0 && id.String() == name
}

// Link is an image's place in a chain.
type Link struct {
	Chain ChainID
	Layer uint32 // 0 for the base
}

// Pairing is the part of a header that reveals a chain of another age; see "Rollbacks" in
// SNAPSHOTS.md.
type Pairing struct {
	Progress uint64 // of the chain; only in a base
	Revision uint64 // of the base, or of the snapshot's layer
	Trusted  uint32 // only in a base; see "Snapshots" in CHECKSUMS.md
}

// The results of CheckPairing.
var (
	ErrOlderChain = errors.New("the chain of snapshots was restored from an older copy than the image")
	errOlderBase  = errors.New("the image was restored from an older copy than its chain of snapshots")
)

// CheckPairing returns an error unless a base that is being opened matches the progress and the
// base revision of its chain.
func (h *headerSlots) CheckPairing(progress, revision uint64) error {
	stored := h.header.Pairing
	if h.olderLink != h.header.Link { // the other slot is damaged, and may have been newer
		stored.Revision++
	}
	switch {
	case stored.Progress > progress:
		return ErrOlderChain
	case stored.Revision < revision:
		return errOlderBase
	}
	return nil
}

// StoreLink makes both header slots name a place in a chain, or none.
func (hs *Headers) StoreLink(wanted Link) error {
	hs.file.turn.Lock()
	defer hs.file.turn.Unlock()
	for hs.header.Link != wanted || hs.olderLink != wanted {
		next := hs.header
		next.Link = wanted
		if err := hs.write(next); err != nil {
			return err
		}
	}
	return nil
}

// StorePairing raises the revision by some amount and updates the pairing, if the header is
// writable. It returns the stored revision.
func (hs *Headers) StorePairing(raise uint64, writable bool) (revision uint64, err error) {
	hs.file.turn.Lock()
	defer hs.file.turn.Unlock()
	next := hs.header
	if next.Pairing.Revision += raise; writable && hs.coverage.keeper.PairingFor(next) != hs.header.Pairing {
		err = hs.write(next)
	}
	return hs.header.Pairing.Revision, err
}
