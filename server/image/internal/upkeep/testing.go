package upkeep

import "github.com/gabion-storage/gabion/server/image/internal/grid"

// This file has what only the tests of package image need.

// Unexamined returns the ranges that wait to be examined.
func (b *Backlog) Unexamined() grid.Ranges {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.unexamined
}

// SetSurveys pretends that so many surveys are running.
func (t *Pieces) SetSurveys(n int) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.surveys = n
}
