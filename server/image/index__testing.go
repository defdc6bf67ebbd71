package image

import "github.com/gabion-storage/gabion/server/block"

// This file has what only the tests of the layers above need.

// Load returns an extent's record, which it reads if necessary.
func (x *index) Load(e block.ExtentIndex) (slot, error) {
	err := x.load(e)
	return x.InMemory(e), err
}

// Marked lists the regions of the bits that selected returns for each record in memory, spare or not.
func (x *index) Marked(selected func(slot) uint64) []block.ExtentMarks {
	return x.marks(func(r *record) uint64 { return selected(r.slot) })
}

// Scatter makes the index mark whole extents until its next checkpoint.
func (x *index) Scatter() {
	x.mu.Lock()
	defer x.mu.Unlock()
	x.committed = scatteredAfter
}

// Busy reports whether a writer would have to wait to set dirty bits.
func (x *index) Busy() bool { return len(x.turn) > 0 }
