package image

import (
	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
)

// A logged snapshot has no files for its data, is no base, and may wait in every request. This file has
// the operations and hooks for which it therefore has little or no work.

func (l *logged) extend(int64, int64, func() error) error { return nil }

func (l *logged) takesNoSpace(block.RunIndex) bool { return true }

func (l *logged) extentsChanged([]block.ExtentIndex) {}

func (l *logged) saved(grid.Range) bool { return true }

func (l *logged) save(change) error { return nil }

func (l *logged) hasSnapshots() bool { return false }

func (l *logged) withdrawTrust() {}

func (l *logged) pairingFor(header) pairing { return pairing{revision: l.layer.Revision()} }

func (l *logged) blank(extents []block.ExtentIndex, _ bool, _ func() error) (summed bool, err error) {
	return false, l.freeAll(extents)
}

func (l *logged) dropSums(e block.ExtentIndex) error {
	l.index.uncovered(e, true)
	return nil
}

func (l *logged) noteReserved(*block.IO)           {}
func (l *logged) overwritesInPlace(*block.IO) bool { return false }

func (l *logged) tryRead([]byte, int64) bool                         { return false }
func (l *logged) post(*block.IO, block.Completion) bool              { return false }
func (l *logged) submit(bool)                                        {}
func (l *logged) checkpoint(selection) error                         { return nil }
func (l *logged) vacate([]block.RunIndex, []block.ExtentIndex) error { return nil }
func (l *logged) preserveBlank([]block.RunIndex) error               { return nil }
func (l *logged) joinDurably(bool) error                             { return nil }
func (l *logged) baseChain() *history                                { return nil }
func (l *logged) maintain(func(*plain) error) error                  { return nil }
func (l *logged) Close()                                             {}
