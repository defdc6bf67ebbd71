package plain

// This file has what only the tests of package image need.

// Saves reports whether a batch of posted writes is being saved, and how many others wait.
func (i *Image) Saves() (running bool, waiting int) {
	q := &i.saves
	q.mu.Lock()
	defer q.mu.Unlock()
	return q.saving, len(q.waiting)
}
