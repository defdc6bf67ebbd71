package index

import (
	"fmt"

	"github.com/gabion-storage/gabion/internal/block"
)

// This file turns checksums on and off; see "Switching on and off" in CHECKSUMS.md.

// Summing reports whether the writes that begin now keep head.sum up to date.
func (x *Index) Summing() bool { return x.summing.Load() }

// SetSumming decides whether the writes that begin later keep head.sum up to date.
func (x *Index) SetSumming(on bool) error {
	x.turn.Lock()
	defer x.turn.Unlock()
	// After damage to the only slot with the flag, an open would let writes outdate the checksums.
	for ; on && x.slotsWithoutSums > 0; x.slotsWithoutSums-- {
		h := x.header
		h.MayHaveSums = true
		if err := x.writeHeader(h); err != nil {
			return fmt.Errorf("enable checksums of volume %s: %w", x.name, err)
		}
	}
	x.mu.Lock()
	defer x.mu.Unlock()
	x.mayHaveSums = x.header.MayHaveSums
	x.summing.Store(on)
	return nil
}

// KeepSums makes a base maintain head.sum for its snapshots until the next seal, even if its own
// checksums are off. Writes may be running: those without checksums change only blocks that have
// none.
func (x *Index) KeepSums() error {
	if x.summing.Load() {
		return nil
	}
	x.moves.Lock() // uncover must have ended
	defer x.moves.Unlock()
	return x.SetSumming(true)
}

// uncover prepares an extent for writes without checksums. It discards those that the extent has,
// unless snapshots share them.
func (x *Index) uncover(e block.ExtentIndex) error {
	if x.keeper.HasSnapshots() {
		return x.KeepSums()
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
		return nil // Begin decides again
	}
	if recorded {
		err := x.rewrite([]block.ExtentIndex{e}, func(s *Slot) { s.Flags, s.Stale, s.Paged = s.Flags&^(Summed|Suspect), 0, 0 })
		if err != nil {
			return err
		}
	}
	return x.storage.DropSums(e)
}
