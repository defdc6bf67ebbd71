package chain

import (
	"context"
	"errors"
	"math"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/vfs"
)

// Age notes which layers have not changed since the previous call, shortens the pauses of merges,
// and frees garbage. It reports whether the chain should Rest.
func (c *Chain) Age() (rest bool, err error) {
	err = c.collect()
	defer c.takeTurn()()
	list, busy := c.current(), false
	for _, m := range list {
		m.idle, m.active = !m.active, false
		m.merge.age(c.dir.Device)
		busy = busy || !m.idle
	}
	return !busy && c.unsettled(list), err
}

func (c *Chain) unsettled(list layers) bool {
	return c.changes.Load() != c.committed || slices.ContainsFunc(list, func(m member) bool { return m.journal.number != 0 })
}

// Rest is a Commit that also gives up the journal and the bitmaps, until the next save.
func (c *Chain) Rest(base Base) error {
	err := func() error {
		defer c.takeTurn()()
		c.mu.Lock()
		c.bitmaps = bitmaps{}
		c.mu.Unlock()
		if !c.unsettled(c.current()) {
			return nil
		}
		return c.checkpoint(base, nil, 0)
	}()
	return errors.Join(err, c.collect())
}

// Compact merges the segments that are too large for a checkpoint, and rewrites damaged ones. Saves
// and reads continue meanwhile. Only one call may run at a time.
func (c *Chain) Compact(ctx context.Context) error {
	for _, m := range c.current() {
		if err := m.compact(ctx); err != nil {
			return err
		}
	}
	return nil
}

func (l *Layer) compact(ctx context.Context) error {
	c := l.chain
	segments, first := l.pin()
	if len(segments) == 0 {
		return nil
	}
	merged, gaps, err := (&index{segments: segments}).merge(ctx, c.dir, first)
	defer c.takeTurn()()
	l.pinned = 0
	if !c.current().contains(l) {
		return c.dir.unlink(filesOf(merged))
	}
	if errors.Is(err, errUnreadable) {
		if l.reread.length == 0 {
			c.dir.Log.Error("cannot read a part of a snapshot's index; will retry", "volume_id", l.Volume.String())
			l.reportBad(gaps)
		}
		l.reread.extend()
		return nil
	}
	if err != nil {
		return err
	}
	if l.reportBad(gaps); first == 0 {
		l.reread = backoff{}
	}
	x := l.index.Load()
	l.index.Store(&index{segments: slices.Concat(segments[:first], merged, x.segments[len(segments):]), buffered: x.buffered})
	c.dropped.files = append(c.dropped.files, filesOf(segments[first:])...)
	c.changes.Add(1)
	return nil
}

// maxBackoff is about an hour.
const maxBackoff = 128

// backoff is a pause that doubles with each failure, in calls of Compact.
type backoff struct{ length, left int }

func (b *backoff) extend() {
	b.length = min(max(1, 2*b.length), maxBackoff)
	b.left = b.length
}

// pin returns the layer's segments if those from a position on should be merged.
func (l *Layer) pin() (segments []*segment, first int) {
	c := l.chain
	defer c.takeTurn()()
	segments = l.index.Load().segments
	if l.reread.left > 0 {
		l.reread.left--
		first = afterFailing(segments)
	}
	damaged := slices.ContainsFunc(segments[first:], func(s *segment) bool { return s.damaged.Load() })
	if damaged {
		c.dir.Log.Warn("rewriting the damaged index of a snapshot", "volume_id", l.Volume.String())
	} else if !l.idle || l == c.current().target() {
		first += similar(segments[first:], maxInlineMerge, math.MaxInt)
	}
	pages := 0
	for _, s := range segments[first:] {
		pages += s.pages
	}
	if !damaged && (len(segments)-first < 2 || !l.idle && pages <= maxInlineMerge) || c.dir.Device.Room(int64(pages)*pairSize) != nil {
		return nil, 0
	}
	l.pinned = len(segments)
	return segments, first
}

// Allocated returns the space that the layer's files take, in bytes.
func (l *Layer) Allocated() (bytes int64, err error) {
	err = l.chain.dir.in(func(dir vfs.Dir) error {
		for _, name := range l.files() {
			info, err := dir.Stat(name)
			if err != nil && !errors.Is(err, block.ErrNotFound) {
				return err
			}
			bytes += info.Allocated
		}
		return nil
	})
	return bytes, err
}
