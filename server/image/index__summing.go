package image

import (
	"fmt"

	"github.com/gabion-storage/gabion/server/block"
)

// This file turns checksums on and off; see "Switching on and off" in CHECKSUMS.md.

// Summing reports whether the writes that begin now keep head.sum up to date.
func (x *index) Summing() bool { return x.summing.Load() }

// setSumming decides whether the writes that begin later keep head.sum up to date.
func (x *index) setSumming(on bool) error {
	x.turn.Lock()
	defer x.turn.Unlock()
	// An older server would use a header slot of version 1, and then write without checksums.
	for ; on && x.oldSlots > 0; x.oldSlots-- {
		h := x.header
		h.format2 = true
		if err := x.writeHeader(h); err != nil {
			return fmt.Errorf("enable checksums of volume %s: %w", x.name, err)
		}
	}
	x.mu.Lock()
	defer x.mu.Unlock()
	x.format2 = x.header.format2
	x.summing.Store(on)
	return nil
}

// keepSums makes a base maintain head.sum for its snapshots until the next seal, even if its own
// checksums are off. Writes may be running: those without checksums change only blocks that have none.
func (x *index) keepSums() error {
	if x.summing.Load() {
		return nil
	}
	x.moves.Lock() // uncover must have ended
	defer x.moves.Unlock()
	return x.setSumming(true)
}

// uncover prepares an extent for writes without checksums. It discards those that the extent has,
// unless snapshots share them.
func (x *index) uncover(e block.ExtentIndex) error {
	if x.keeper.hasSnapshots() {
		return x.keepSums()
	}
	x.moves.Lock()
	defer x.moves.Unlock()
	x.turn.Lock()
	defer x.turn.Unlock()
	x.mu.Lock()
	r := x.record(e)
	recorded := r != nil && r.hasSums()
	x.mu.Unlock()
	if r == nil || x.summing.Load() {
		return nil // begin decides again
	}
	if recorded {
		err := x.rewrite([]block.ExtentIndex{e}, func(s *slot) { s.flags, s.stale, s.paged = s.flags&^(summed|suspect), 0, 0 })
		if err != nil {
			return err
		}
	}
	return x.storage.dropSums(e)
}
