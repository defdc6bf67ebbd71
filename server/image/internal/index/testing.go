package index

// This file has what only the tests of the layers above need.

// Scatter makes the index mark whole extents until its next checkpoint.
func (d *DirtyBits) Scatter() {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.committed = scatteredAfter
}
