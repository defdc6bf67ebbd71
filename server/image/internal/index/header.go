package index

import (
	"errors"
	"fmt"
	"strconv"
	"strings"
	"sync/atomic"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/faultpoint"
	"github.com/gabion-storage/gabion/server/image/internal/device"
)

// Headers reads and replaces the header of an open index.
type Headers struct {
	disk     *device.Device
	file     *file
	coverage *Coverage

	headerSlots              // guarded by the file's turn
	size        atomic.Int64 // mirrors the header, like generation
	generation  atomic.Uint64
}

// load reads both slots, before the index is in use.
func (hs *Headers) load(g block.Geometry, id block.VolumeID) (err error) {
	hs.headerSlots, err = readHeaders(hs.file.raw, g, id, hs.disk.NoteReadError)
	hs.size.Store(hs.header.Size)
	hs.generation.Store(uint64(hs.header.Generation))
	return err
}

// announceSums durably sets MayHaveSums in both slots. After damage to the only slot with the flag,
// an open would let writes outdate the checksums. Called with turn held.
func (hs *Headers) announceSums() error {
	for ; hs.slotsWithoutSums > 0; hs.slotsWithoutSums-- {
		h := hs.header
		h.MayHaveSums = true
		if err := hs.write(h); err != nil {
			return err
		}
	}
	return nil
}

// Size is the volume's size as the header has it, in bytes. It never waits.
func (hs *Headers) Size() int64 { return hs.size.Load() }

// Generation is the sealed generation. It never waits.
func (hs *Headers) Generation() block.Generation { return block.Generation(hs.generation.Load()) }

// Current returns the durable header. It waits for a running write of the file.
func (hs *Headers) Current() Header {
	hs.file.turn.Lock()
	defer hs.file.turn.Unlock()
	return hs.header
}

// Sealed reports whether the image was ever sealed.
func (hs *Headers) Sealed() bool { return hs.Current().Sealed() }

// SetLayoutCurrent durably records whether the image's layout record is current.
func (hs *Headers) SetLayoutCurrent(current bool) error {
	hs.file.turn.Lock()
	defer hs.file.turn.Unlock()
	h := hs.header
	if h.LayoutCurrent = current; h == hs.header {
		return nil
	}
	return hs.write(h)
}

// sealedAt returns an error unless g is the sealed generation. Called with turn held.
func (hs *Headers) sealedAt(g block.Generation) error {
	switch sealed := hs.header.Generation; {
	case g < sealed:
		return fmt.Errorf("%w: disk %s has seen generation %d", block.ErrStale, hs.disk.Name, sealed)
	case g > sealed:
		return fmt.Errorf("%w: sealed at generation %d only", block.ErrPrecondition, sealed)
	}
	return nil
}

// RaiseStamp durably raises the stamp. If that changes it and admitted is not 0, the content
// becomes older than admitted.
func (hs *Headers) RaiseStamp(s block.Stamp, admitted block.Generation) error {
	hs.file.turn.Lock()
	defer hs.file.turn.Unlock()
	h := hs.header
	if h.Stamp >= s {
		return nil
	}
	if h.Stamp = s; admitted > 0 {
		h.Content = min(h.Content, admitted-1)
	}
	if err := hs.disk.SyncIndex(func() error { return hs.write(h) }); err != nil {
		return fmt.Errorf("store the stamp of volume %s: %w", hs.file.name, err)
	}
	return nil
}

// write replaces the header, durably. Called with turn held.
func (hs *Headers) write(h Header) error {
	h.Counter, h.Pairing = hs.header.Counter+1, hs.coverage.keeper.PairingFor(h)
	if err := hs.disk.Fault.Hit(faultpoint.DiskRecord, hs.file.name); err != nil {
		return hs.disk.FailUnlessFull(err)
	}
	if _, err := hs.file.raw.WriteAt(h.Encode(), h.Offset()); err != nil {
		return hs.disk.FailUnlessFull(err)
	}
	if err := hs.file.sync(); err != nil {
		return err
	}
	hs.header, hs.olderLink = h, hs.header.Link
	hs.coverage.noteHeader(h.Counter)
	return nil
}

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
