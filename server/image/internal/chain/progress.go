package chain

import "slices"

// This file has the counters that reveal a partial restore; see "Rollbacks" in ../../SNAPSHOTS.md.
// Each returns a durable value, without blocking.

// Progress rises with every checkpoint and every batch of saves.
func (c *Chain) Progress() uint64 { return c.steps.Load() + c.saves.Load() }

// BaseRevision returns the lowest revision of the base that has all needed blocks.
func (c *Chain) BaseRevision() uint64 { return c.baseRevision.Load() }

// Revision rises with the edits of the snapshot's own content.
func (l *Layer) Revision() uint64 { return l.revision.Load() }

// reviseBase returns the base's revision for the next manifest. Called with the turn held.
func (c *Chain) reviseBase(base Base, list layers) (revision uint64, err error) {
	if c.syncBase || slices.ContainsFunc(list, func(m member) bool { return m.appended }) {
		revision, err = base.Revise()
	}
	return max(revision, c.BaseRevision()), err
}

// advance publishes the counters of a checkpoint. Called with the turn held.
func (c *Chain) advance(list layers, baseRevision uint64) {
	c.steps.Add(1)
	c.baseRevision.Store(baseRevision)
	for _, m := range list {
		m.appended = false
		m.revision.Store(m.nextRevision)
	}
}

// batchesIn counts the batches of a journal. An incomplete one counts as full: it breaks only the
// layers that need it, and Delete may have unlinked it.
func batchesIn(used []page, complete bool) (count uint64) {
	if !complete {
		return maxJournal
	}
	for n, g := range used {
		if n == 0 || g.batch != used[n-1].batch {
			count++
		}
	}
	return count
}
