package snapshot

import (
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/index"
	"github.com/gabion-storage/gabion/server/image/internal/plain"
)

// A logged snapshot has no files for its data, is no base, and may wait in every request. This file
// has the operations and hooks for which it therefore has little or no work.

// Extend has nothing to do, because a layer has no length.
func (l *Logged) Extend(int64, int64, func() error) error { return nil }

// TakesNoSpace is always true, because an unwritten extent has no blocks in a layer.
func (l *Logged) TakesNoSpace(block.GroupIndex) bool { return true }

// ExtentsChanged has nothing to do, because a layer is not preallocated.
func (l *Logged) ExtentsChanged([]block.ExtentIndex) {}

// Saved is always true, because the chain keeps the other layers exact during an edit.
func (l *Logged) Saved(grid.Range) bool { return true }

// Save has nothing to do; see Saved.
func (l *Logged) Save(index.Change) error { return nil }

// HasSnapshots is always false.
func (l *Logged) HasSnapshots() bool { return false }

// WithdrawTrust has nothing to do.
func (l *Logged) WithdrawTrust() {}

// PairingFor returns the layer's revision.
func (l *Logged) PairingFor(index.Header) index.Pairing {
	return index.Pairing{Revision: l.Layer.Revision()}
}

// Blank makes extents read as zeros, durably.
func (l *Logged) Blank(extents []block.ExtentIndex, _ bool, _ func() error) (summed bool, err error) {
	return false, l.FreeAll(extents)
}

// DropSums records that an extent has no pages of checksums.
func (l *Logged) DropSums(e block.ExtentIndex) error {
	l.Coverage.MarkUncovered(e, true)
	return nil
}

// NoteReserved has nothing to do.
func (l *Logged) NoteReserved(*block.IO) {}

// OverwritesInPlace is always false, because a log only grows.
func (l *Logged) OverwritesInPlace(*block.IO) bool { return false }

// Submit has nothing to start.
func (l *Logged) Submit(bool) {}

// Checkpoint has nothing to do, because a layer has no stale bits.
func (l *Logged) Checkpoint(index.Selection) error { return nil }

// Vacate has nothing to do, like the next two methods: they concern a base.
func (l *Logged) Vacate([]block.GroupIndex, []block.ExtentIndex) error { return nil }

// PreserveBlank has nothing to do.
func (l *Logged) PreserveBlank([]block.GroupIndex) error { return nil }

// JoinDurably has nothing to do.
func (l *Logged) JoinDurably(bool) error { return nil }

// BaseChain returns nil.
func (l *Logged) BaseChain() *History { return nil }

// Maintain has no files to run a task on.
func (l *Logged) Maintain(func(*plain.Image) error) error { return nil }

// Close has no files to close.
func (l *Logged) Close() {}
