package index

import (
	"fmt"

	"github.com/gabion-storage/gabion/internal/block"
)

// This file turns checksums on and off; see "Switching on and off" in CHECKSUMS.md.

// Summing reports whether the writes that begin now keep head.sum up to date.
func (c *Coverage) Summing() bool { return c.summing.Load() }

// SetSumming decides whether the writes that begin later keep head.sum up to date.
func (x *Index) SetSumming(on bool) error {
	x.file.turn.Lock()
	defer x.file.turn.Unlock()
	if on {
		if err := x.Headers.announceSums(); err != nil {
			return fmt.Errorf("enable checksums of volume %s: %w", x.file.name, err)
		}
	}
	x.mu.Lock()
	defer x.mu.Unlock()
	x.Coverage.mayHaveSums = x.Headers.header.MayHaveSums
	x.Coverage.summing.Store(on)
	return nil
}

// KeepSums makes a base maintain head.sum for its snapshots until the next seal, even if its own
// checksums are off. Writes may be running: those without checksums change only blocks that have
// none.
func (x *Index) KeepSums() error {
	if x.Coverage.summing.Load() {
		return nil
	}
	x.moves.Lock() // uncover must have ended
	defer x.moves.Unlock()
	return x.SetSumming(true)
}

// uncover prepares an extent for writes without checksums. It discards those that the extent has,
// unless snapshots share them.
func (x *Index) uncover(e block.ExtentIndex) error {
	if x.Coverage.keeper.HasSnapshots() {
		return x.KeepSums()
	}
	x.moves.Lock()
	defer x.moves.Unlock()
	x.file.turn.Lock()
	defer x.file.turn.Unlock()
	x.mu.Lock()
	r := x.record(e)
	recorded := r != nil && r.hasSums()
	x.mu.Unlock()
	if r == nil || x.Coverage.summing.Load() {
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
