package chain

import (
	"errors"
	"slices"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/vfs"
)

// This file empties deleted layers; see "Merges" in DESIGN.md.

const (
	// mergeBlocks is the most records that one step visits.
	mergeBlocks = block.MaxFill / BlockSize
	// mergeSpace is the most bytes that merges copy before they free the originals.
	mergeSpace = 16 << 20
	// stepsPerAge bounds the average cost of passes that must be repeated.
	stepsPerAge = 256
)

// mergePass is the progress of one pass over the records of a deleted layer.
type mergePass struct {
	off      int64 // of the next step
	steps    int
	tooLarge bool // the disk cannot hold the copies until the log is deleted
	left     bool // needed records may remain before off
	pause    int  // calls of Age before the pass starts
}

// reconsider restarts a pass that has left records, which may no longer be needed.
func (p *mergePass) reconsider() {
	if p.left || p.pause > 0 {
		*p = mergePass{}
	}
}

// Merging reports whether Merge has work now.
func (c *Chain) Merging() bool { return c.nextMerge(c.current()) >= 0 }

// nextMerge returns the position of the oldest deleted layer whose merge is not paused, or -1.
func (c *Chain) nextMerge(list layers) int {
	defer c.takeTurn()()
	return slices.IndexFunc(list, func(m member) bool { return m.deleted && m.merge.pause == 0 })
}

// Merge takes one short step towards removing the deleted layers. A failed step can be repeated.
func (c *Chain) Merge(base Base) error { return errors.Join(c.mergeNext(base), c.collect()) }

// merging is one step of a merge. It excludes reads and edits, but takes the turn only for its
// changes, so that saves do not wait for its reads. All snapshots read the same before and after
// each change, so saves need no checkpoint either.
type merging struct {
	edit
	deleted, heir *Layer

	visited Range
	records entries // the deleted layer's, in that range
	left    Ranges  // the needed ones that have not moved
}

func (c *Chain) mergeNext(base Base) error {
	defer c.exclude()()
	m := merging{edit: edit{chain: c, base: base, layers: c.current()}}
	if m.at = c.nextMerge(m.layers); m.at < 0 {
		return nil
	}
	m.deleted, m.heir = m.layers[m.at].Layer, m.layers[:m.at].target()
	pass, err := m.resume()
	if err != nil {
		return err
	}
	if err := m.survey(pass.off); err != nil {
		return err
	}
	if len(m.left) > 0 && !pass.tooLarge && c.hasRoomToMerge() {
		if err := m.move(); err != nil {
			return err
		}
	}
	return m.finish()
}

func (c *Chain) hasRoomToMerge() bool { return c.dir.Device.Available() >= mergeSpace }

// resume continues the layer's pass, or starts one.
func (m *merging) resume() (mergePass, error) {
	c, l := m.chain, m.deleted
	defer c.takeTurn()()
	if l.merge.steps > 0 || !c.dir.LargeBlocks {
		return l.merge, nil
	}
	size, err := l.Allocated()
	l.merge.tooLarge = c.dir.Device.Available() < size+mergeSpace
	return l.merge, err
}

// survey finds the next records, and the needed ones among them.
func (m *merging) survey(off int64) (err error) {
	m.visited.Off = off
	if m.records, m.visited.End, err = m.deleted.nextRecords(off); err != nil {
		return err
	}
	defer m.chain.takeTurn()()
	m.left, _, err = m.chain.firmNeeds(m.layers[:m.at], m.records.ranges())
	return err
}

// nextRecords returns all records from an offset up to end. They are at most mergeBlocks.
func (l *Layer) nextRecords(off int64) (list entries, end int64, err error) {
	if list, end, err = l.scan(Range{off, wholeVolume.End}, mergeBlocks); err != nil {
		return nil, 0, err
	}
	if len(list) > mergeBlocks {
		list, end = list[:mergeBlocks], list[mergeBlocks].Off
	}
	if len(list) > 0 { // other layers may have many more records in the same range
		if limit := list[0].Off + block.MaxDiff; list[len(list)-1].End > limit {
			list, end = list.within(Range{0, limit}), limit
		}
	}
	return list, end, nil
}

// move gives the heir the needed records. A copy of a shared block would free nothing.
func (m *merging) move() error {
	shared, err := m.deleted.sharedAmong(m.records.within(m.left...))
	if err != nil {
		return err
	}
	if err := m.copy(m.records.within(m.left.Without(shared)...)); err != nil {
		return err
	}
	m.left = nil
	for _, s := range m.deleted.stretches(m.records.within(shared...)) {
		if err := m.reflink(s); errors.Is(err, block.ErrIO) {
			return m.chain.dir.Device.WriteFailed(err)
		} else if err != nil {
			m.left.Add(s.Range)
		}
	}
	return nil
}

func (m *merging) copy(list entries) error {
	var stored entries
	for _, record := range list {
		if record.Kind == Stored {
			stored.add(record)
		} else {
			m.plan(m.heir, record, nil)
		}
	}
	buffer, free := NewBlocks(Range{0, block.MaxFill})
	defer free()
	if err := m.deleted.log.read(stored, packed(buffer)); err != nil {
		return err
	}
	for n, record := range stored {
		content, found := buffer.At(int64(n) * BlockSize)
		m.plan(m.heir, recordOf(record.Off, content, *found), content)
	}
	defer m.chain.takeTurn()()
	for _, p := range m.planned {
		if err := p.store(buffer.Data[:0]); err != nil {
			m.heir.log.trim()
			return err
		}
		m.put(m.heir, p.entries)
	}
	m.chain.copied += m.plannedBytes()
	return nil
}

// reflink reads nothing: the records keep their checksums.
func (m *merging) reflink(s Stretch) error {
	defer m.chain.takeTurn()()
	return s.log.use(func(f vfs.File) error {
		slot, err := m.heir.log.appendShared(f, s.area())
		if err == nil {
			list := m.records.within(s.Range)
			setSlots(list, slot)
			m.put(m.heir, list)
		}
		return err
	})
}

// put changes entries of a layer. Called with the turn held.
func (m *merging) put(l *Layer, list entries) {
	if len(list) > 0 {
		l.put(list)
		m.chain.changes.Add(1)
	}
}

// finish drops the records that are not left, so that no later edit can make them needed again.
func (m *merging) finish() error {
	c, l, pass := m.chain, m.deleted, &m.deleted.merge
	defer c.takeTurn()()
	pass.off, pass.steps, pass.left = m.visited.End, pass.steps+1, pass.left || len(m.left) > 0
	ended := pass.off == wholeVolume.End
	emptied := slices.DeleteFunc(Ranges{m.visited}.Without(m.left), func(r Range) bool { return len(m.records.overlapping(r)) == 0 })
	m.put(l, entriesOf(emptied, Inherited, 0))
	if ended && !pass.left {
		c.rearrange(func(list layers) layers { return slices.Delete(list, m.at, m.at+1) })
		l.log.close()
		c.dropped.files = append(c.dropped.files, l.files()...)
		return c.commit(m.base)
	}
	l.dropBlocks(m.records.within(emptied...))
	if ended {
		*pass = mergePass{pause: 1 + pass.steps/stepsPerAge}
	}
	if ended || c.overdue() || c.copied+block.MaxFill > mergeSpace || !c.hasRoomToMerge() {
		return c.commit(m.base)
	}
	return nil
}
