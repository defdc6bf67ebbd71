package index

import (
	"sync/atomic"

	"github.com/gabion-storage/gabion/internal/block"
)

// WriteCount counts the finished writes to an image that need a sync, and those that a sync has
// covered. It needs no lock.
type WriteCount struct {
	completed atomic.Uint64 // from 1: the open counts as a write
	synced    atomic.Uint64 // the value of completed that the last good sync covered
}

// lastWrite dates the last of some writes to an extent.
type lastWrite struct {
	seq  block.Sequence // in the sealed generation
	tick uint64         // WriteCount.completed when the last one that needed a sync finished
}

// settled reports whether a finished write is synced and has a sequence number of at most upto.
func (n *WriteCount) settled(w lastWrite, upto block.Sequence) bool {
	return w.seq <= upto && w.tick <= n.synced.Load()
}

// Total returns a number that grows with every finished write that needs a sync.
func (n *WriteCount) Total() uint64 { return n.completed.Load() }

// NoteWrite makes the next sync cover a change of the data for which no access has finished.
func (n *WriteCount) NoteWrite() { n.completed.Add(1) }

// Unsynced reports whether a write has finished that no sync covers.
func (n *WriteCount) Unsynced() bool { return n.completed.Load() != n.synced.Load() }

// NoteSynced records a successful sync, which covers that many completed writes.
func (n *WriteCount) NoteSynced(covered uint64) { n.synced.Store(covered) }
