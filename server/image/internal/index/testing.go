package index

import "github.com/gabion-storage/gabion/internal/block"

// This file has what only the tests of the layers above need.

// Load returns an extent's record, which it reads if necessary.
func (x *Index) Load(e block.ExtentIndex) (Slot, error) {
	err := x.load(e)
	return x.InMemory(e), err
}

// Marked lists the regions of the bits that selected returns for each record in memory, spare or
// not.
func (x *Index) Marked(selected func(Slot) uint64) []block.ExtentMarks {
	return x.marks(func(r *record) uint64 { return selected(r.Slot) })
}

// Scatter makes the index mark whole extents until its next checkpoint.
func (d *DirtyBits) Scatter() {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.committed = scatteredAfter
}

// Busy reports whether a writer would have to wait to set dirty bits.
func (x *Index) Busy() bool { return len(x.file.turn) > 0 }
