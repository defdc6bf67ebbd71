package chain

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/vfs"
)

const (
	maxBuffered    = 32 << 10 // entries in memory that cause a checkpoint
	maxInlineMerge = 256      // pages that a checkpoint merges, while saves wait
)

// Commit makes all edits and new layers durable, and frees the space that they have given up.
func (c *Chain) Commit(base Base) error {
	err := func() error {
		defer c.takeTurn()()
		return c.commit(base)
	}()
	return errors.Join(err, c.collect())
}

// overdue reports whether edits have used up their memory. Called with the turn held.
func (c *Chain) overdue() bool { return c.buffered+len(c.dropped.areas) > maxBuffered }

// commit runs a checkpoint if one is due. Called with the turn held, like checkpoint.
func (c *Chain) commit(base Base) error {
	if c.changes.Load() == c.committed {
		return nil
	}
	target := c.current().target()
	if target == nil || target.journal.number == 0 || target.journal.closed {
		return c.checkpoint(base, nil, 0)
	}
	return c.checkpoint(base, target, 1)
}

// checkpoint stores the state in memory. The target, unless it is nil, gets an empty journal of at
// least some pages, and no other layer keeps one.
func (c *Chain) checkpoint(base Base, target *Layer, pages int) (err error) {
	changes, list := c.changes.Load(), c.current()
	if c.syncBase {
		if err := base.Sync(); err != nil {
			return err
		}
	}
	baseRevision, err := c.reviseBase(base, list)
	if err != nil {
		return err
	}
	for _, m := range list {
		if err := m.storeIndex(); err != nil {
			return err
		}
	}
	journals := map[*Layer]journal{}
	if target != nil {
		end := target.log.end
		defer func() {
			if err != nil { // the next attempt reuses the space
				target.log.end = end
			}
		}()
		if journals[target], err = target.journal.successor(&target.log, pages); err != nil {
			return err
		}
	}
	next := manifest{manifestHeader: manifestHeader{Version: c.version + 1, Last: Number(c.dir.last.Load()), UsesBase: c.UsesBase()}}
	next.Progress, next.BaseRevision = c.Progress()+1, baseRevision
	for _, m := range list {
		if err := m.log.sync(); err != nil {
			return err
		}
		next.layers = append(next.layers, m.manifest(journals[m.Layer]))
	}
	if err := c.dir.in(func(dir vfs.Dir) error { return c.dir.writeManifest(dir, next) }); err != nil {
		return err
	}
	for _, m := range list {
		m.replaceJournal(journals[m.Layer])
	}
	c.version, c.committed, c.buffered, c.syncBase = next.Version, changes, 0, false
	c.advance(list, baseRevision)
	c.unfreed, c.editedAll = 0, false
	clear(c.edited)
	c.mu.Lock()
	defer c.mu.Unlock()
	c.garbage, c.dropped = c.garbage.with(c.dropped), garbage{}
	return nil
}

// storeIndex moves the buffered entries into a segment.
func (l *Layer) storeIndex() error {
	c, x := l.chain, l.index.Load()
	if len(x.buffered) == 0 {
		return nil
	}
	kept := max(l.pinned, afterFailing(x.segments))
	// A quarter of the free space leaves enough for the other layers and the manifests.
	limit := min(maxInlineMerge, c.dir.Device.Free()/4/pairSize)
	first := kept + similar(x.segments[kept:], x.bufferedPages(), int(limit))
	merged, gaps, err := x.merge(context.Background(), c.dir, first)
	// Store only the new entries if the merge fails. A quota may refuse it although space is free.
	if (errors.Is(err, block.ErrNoSpace) || errors.Is(err, errUnreadable)) && first < len(x.segments) {
		first = len(x.segments)
		merged, gaps, err = x.merge(context.Background(), c.dir, first)
	}
	if err != nil {
		return err
	}
	l.reportBad(gaps)
	l.index.Store(&index{segments: slices.Concat(x.segments[:first], merged)})
	c.dropped.files = append(c.dropped.files, filesOf(x.segments[first:])...)
	return nil
}

func (m member) manifest(j journal) layerManifest {
	stored := layerManifest{layerHeader: layerHeader{
		Number: m.Number, Volume: m.Volume.UUID, Deleted: m.deleted, Broken: m.Broken, LogEnd: m.log.end,
		Journal: j.number, JournalOff: j.off, JournalPages: uint32(j.pages), Revision: m.nextRevision,
	}}
	for _, s := range m.index.Load().segments {
		stored.segments = append(stored.segments, segmentHeader{s.number, uint32(s.pages)})
	}
	return stored
}

func (l *Layer) replaceJournal(next journal) {
	if l.journal.number != 0 && l.journal.area() != next.area() {
		l.drop(l.journal.area())
	}
	if l.journal = next; next.number == 0 {
		l.log.finish()
	}
}

// garbage is files and parts of logs that wait for their deletion.
type garbage struct {
	files []string
	areas []logArea
}

type logArea struct {
	log *log
	Range
}

func (g garbage) with(more garbage) garbage {
	return garbage{append(g.files, more.files...), append(g.areas, more.areas...)}
}

// drop frees a part of the log after the next checkpoint. Called with the chain's turn held.
func (l *Layer) drop(area Range) {
	l.chain.dropped.areas = append(l.chain.dropped.areas, logArea{&l.log, area})
}

// collect is deleteGarbage for a caller that does not depend on the space.
func (c *Chain) collect() error {
	if err := c.deleteGarbage(); errors.Is(err, block.ErrIO) {
		return err
	}
	return nil
}

// deleteGarbage can take long, so it holds no lock and no save waits for it.
func (c *Chain) deleteGarbage() error {
	c.mu.Lock()
	g := c.garbage
	c.garbage = garbage{}
	c.mu.Unlock()
	err, began := c.dir.unlink(g.files), time.Now()
	if err == nil {
		g.files = nil
	}
	slices.SortFunc(g.areas, func(a, b logArea) int { return cmp.Or(cmp.Compare(a.log.name, b.log.name), cmp.Compare(a.Off, b.Off)) })
	for rest := g.areas; err == nil && len(rest) > 0; {
		area := rest[0]
		for rest = rest[1:]; len(rest) > 0 && rest[0].log == area.log && rest[0].Off == area.End; rest = rest[1:] {
			area.End = rest[0].End
		}
		if err = area.punch(); err == nil {
			g.areas = rest
		}
		c.dir.Device.Advanced(began)
	}
	if errors.Is(err, block.ErrIO) {
		return c.dir.Device.WriteFailed(err)
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.garbage = c.garbage.with(g) // after any other failure, the next call continues
	return err
}

func (a logArea) punch() error {
	err := a.log.use(func(f vfs.File) error { return f.PunchHole(a.Off, a.Len()) })
	if errors.Is(err, block.ErrNotFound) || errors.Is(err, block.ErrUnsupported) {
		return nil
	}
	return err
}

// The following counters reveal a partial restore; see "Rollbacks" in ../../SNAPSHOTS.md.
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
