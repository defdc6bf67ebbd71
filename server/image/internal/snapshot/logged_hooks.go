package snapshot

import (
	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/index"
	"github.com/gabion-storage/gabion/server/image/internal/plain"
)

// A logged snapshot has no files for its data, is no base, and may wait in every request. This file has
// the operations and hooks for which it therefore has little or no work.

func (l *Logged) Extend(int64, int64, func() error) error { return nil }

func (l *Logged) TakesNoSpace(block.RunIndex) bool { return true }

func (l *Logged) ExtentsChanged([]block.ExtentIndex) {}

func (l *Logged) Saved(grid.Range) bool { return true }

func (l *Logged) Save(index.Change) error { return nil }

func (l *Logged) HasSnapshots() bool { return false }

func (l *Logged) WithdrawTrust() {}

func (l *Logged) PairingFor(index.Header) index.Pairing {
	return index.Pairing{Revision: l.Layer.Revision()}
}

func (l *Logged) Blank(extents []block.ExtentIndex, _ bool, _ func() error) (summed bool, err error) {
	return false, l.FreeAll(extents)
}

func (l *Logged) DropSums(e block.ExtentIndex) error {
	l.Index.MarkUncovered(e, true)
	return nil
}

func (l *Logged) NoteReserved(*block.IO)           {}
func (l *Logged) OverwritesInPlace(*block.IO) bool { return false }

func (l *Logged) TryRead([]byte, int64) bool                         { return false }
func (l *Logged) Post(*block.IO, block.Completion) bool              { return false }
func (l *Logged) Submit(bool)                                        {}
func (l *Logged) Checkpoint(index.Selection) error                   { return nil }
func (l *Logged) Vacate([]block.RunIndex, []block.ExtentIndex) error { return nil }
func (l *Logged) PreserveBlank([]block.RunIndex) error               { return nil }
func (l *Logged) JoinDurably(bool) error                             { return nil }
func (l *Logged) BaseChain() *History                                { return nil }
func (l *Logged) Maintain(func(*plain.Image) error) error            { return nil }
func (l *Logged) Close()                                             {}
