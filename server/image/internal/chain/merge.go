package chain

import (
	"cmp"
	"errors"
	"fmt"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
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
	pause    int   // calls of Age before the pass starts
	awaited  int64 // the free bytes that end the pause early, or 0
	admitted bool  // the disk had those bytes when the pass started
	repeated bool  // it is not the first pass

	off      int64 // of the next step
	steps    int
	obstacle error // why records remain before off, or nil
	unmoved  unmoved
}

// unmoved is the bytes of the needed blocks that were left for lack of room.
type unmoved struct{ private, shared int64 }

func (u unmoved) plus(more unmoved) unmoved {
	return unmoved{u.private + more.private, u.shared + more.shared}
}

var (
	errIndexDamaged = fmt.Errorf("%w: the index was damaged during the merge", block.ErrCorrupt)
	errUnaligned    = fmt.Errorf("%w: a clone shares the log, and the file system has blocks above 4 KiB", block.ErrUnsupported)
)

// reconsider restarts a pass that has left records, which may no longer be needed.
func (p *mergePass) reconsider() {
	if p.obstacle != nil || p.pause > 0 {
		*p = mergePass{repeated: p.repeated}
	}
}

// age shortens the pause.
func (p *mergePass) age(d Device) {
	if p.pause = max(0, p.pause-1); p.awaited > 0 && d.Available() >= p.awaited {
		p.pause = 0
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
func (c *Chain) Merge(base Base) error {
	if err := c.freeMerged(base); err != nil { // a failure must not let copies or entries pile up
		return err
	}
	if err := c.mergeNext(base); err != nil {
		return err
	}
	return c.freeMerged(base)
}

// freeMerged frees the blocks that merges have dropped, if that is due.
func (c *Chain) freeMerged(base Base) (err error) {
	release := c.takeTurn()
	if c.overdue() || c.unfreed+block.MaxFill > mergeSpace || c.unfreed > 0 && !c.hasRoomToMerge() {
		err = c.commit(base)
	}
	release()
	return errors.Join(err, c.deleteGarbage())
}

func (c *Chain) hasRoomToMerge() bool { return c.dir.Device.Available() >= mergeSpace }

// merging is one step of a merge. It excludes reads and edits, but takes the turn only for its
// changes, so that saves do not wait for its reads. All snapshots read the same before and after
// each change, so saves need no checkpoint either.
type merging struct {
	edit
	deleted, heir *Layer

	visited   Range
	records   entries // the deleted layer's, in that range
	needed    Ranges
	undecided Ranges // because a page of an index is unreadable; not part of needed

	left     Ranges // the records that stay in the layer
	obstacle error  // why they stay
	unmoved  unmoved
	freed    int64 // see Chain.unfreed
}

func (c *Chain) mergeNext(base Base) error {
	defer c.exclude()()
	m := merging{edit: edit{chain: c, base: base, layers: c.current()}}
	if m.at = c.nextMerge(m.layers); m.at < 0 {
		return nil
	}
	m.deleted, m.heir = m.layers[m.at].Layer, m.layers[:m.at].target()
	pass := m.resume()
	if err := m.survey(pass.off); err != nil {
		return err
	}
	shared, err := m.deleted.sharedAmong(m.records)
	switch {
	case err != nil:
		m.left, m.obstacle, err = m.needed, err, c.dir.unlessDamage(err)
	case c.hasRoomToMerge() && (pass.admitted || !c.dir.LargeBlocks):
		err = m.move(shared)
	default:
		m.onlyFree(shared)
	}
	if err != nil {
		return err
	}
	return m.finish()
}

// resume continues the layer's pass, or starts it.
func (m *merging) resume() mergePass {
	defer m.chain.takeTurn()()
	pass := &m.deleted.merge
	if pass.steps == 0 && pass.awaited > 0 {
		pass.admitted = m.chain.dir.Device.Available() >= pass.awaited
	}
	return *pass
}

// survey finds the next records, and the needed ones among them.
func (m *merging) survey(off int64) (err error) {
	m.visited.Off = off
	if m.records, m.visited.End, err = m.deleted.nextRecords(off); err != nil {
		return err
	}
	unread := m.records.rangesOf(unreadable)
	if len(unread) > 0 {
		if err := m.shorten(); err != nil {
			return err
		}
	}
	defer m.chain.takeTurn()()
	needed, undecided, err := m.chain.patientNeeds(m.layers[:m.at], m.records.ranges())
	m.needed, m.undecided = needed.Without(unread), undecided.Union(needed.Within(unread))
	return err
}

// shorten ends the step after about mergeBlocks records of any older layer.
func (m *merging) shorten() (err error) {
	r := Range{Off: m.records[0].Off, End: m.visited.End}
	for _, older := range m.layers[:m.at] {
		if _, r.End, err = older.scan(r, mergeBlocks); err != nil {
			return err
		}
	}
	m.records, m.visited.End = m.records.within(r), r.End
	return nil
}

// nextRecords returns all records from an offset up to end. They are at most mergeBlocks.
func (l *Layer) nextRecords(off int64) (list entries, end int64, err error) {
	if list, end, err = l.scan(Range{Off: off, End: wholeVolume.End}, mergeBlocks); err != nil {
		return nil, 0, err
	}
	if len(list) > 0 && list[0].Kind == unreadable { // it may be very long, but has no blocks to read
		return list[:1], list[0].End, nil
	}
	if len(list) > mergeBlocks {
		list, end = list[:mergeBlocks], list[mergeBlocks].Off
	}
	if len(list) > 0 { // other layers may have many more records in the same range
		if limit := list[0].Off + block.MaxDiff; list[len(list)-1].End > limit {
			list, end = list.within(Range{Off: 0, End: limit}), limit
		}
	}
	return list, end, nil
}

// onlyFree is the step on a disk without room. It leaves the needed records, and those between them
// whose removal would take an index entry but free no block.
func (m *merging) onlyFree(shared Ranges) {
	private := m.records.rangesOf(Stored).Without(shared)
	m.freed = private.Without(m.needed).Size()
	m.unmoved = unmoved{private.Within(m.needed).Size(), shared.Within(m.needed).Size()}
	if len(m.needed) > 0 {
		m.left, m.obstacle = m.records.ranges().Without(m.gaps(m.needed, private)), block.ErrNoSpace
	}
}

// gaps returns those visited ranges between the parts of a set that overlap another set.
func (m *merging) gaps(between, overlapping Ranges) Ranges {
	return slices.DeleteFunc(Ranges{m.visited}.Without(between), func(r Range) bool { return len(overlapping.Overlapping(r)) == 0 })
}

// move gives the heir the needed records. A copy of a shared block would free nothing.
func (m *merging) move(shared Ranges) error {
	if err := m.copy(m.records.within(m.needed.Without(shared)...)); err != nil {
		return err
	}
	m.freed = m.plannedBytes()
	for _, s := range m.deleted.stretches(m.records.within(m.needed.Within(shared)...)) {
		if err := m.reflink(s); errors.Is(err, block.ErrIO) {
			return m.chain.dir.Device.WriteFailed(err)
		} else if err != nil {
			m.left.Add(s.Range)
			m.obstacle = fmt.Errorf("the file system refuses to share its blocks: %v", err)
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
	buffer, free := NewBlocks(Range{Off: 0, End: block.MaxFill})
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
	now, err := l.records(Ranges{m.visited})
	if err != nil {
		return err
	}
	if lost := now.ranges().Without(m.records.ranges()); len(lost) > 0 { // a save may have relied on them
		m.left, m.obstacle = m.left.Union(lost), errIndexDamaged
	}
	if len(m.undecided) > 0 {
		m.left, m.obstacle = m.left.Union(m.undecided), cmp.Or(m.obstacle, errUnreadable)
	}
	emptied := m.gaps(m.left, m.records.ranges())
	m.put(l, entriesOf(emptied, Inherited, 0))
	l.dropBlocks(m.records.within(emptied...))
	c.unfreed += m.freed
	pass.off, pass.steps = m.visited.End, pass.steps+1
	if len(m.left) > 0 {
		pass.obstacle, pass.unmoved = cmp.Or(pass.obstacle, m.obstacle), pass.unmoved.plus(m.unmoved)
	}
	switch {
	case pass.off < wholeVolume.End:
		return nil
	case pass.obstacle != nil:
		l.postponeMerge()
	default:
		c.rearrange(func(list layers) layers { return slices.Delete(list, m.at, m.at+1) })
		l.log.close()
		c.dropped.files = append(c.dropped.files, l.files()...)
		c.dropped.areas = slices.DeleteFunc(c.dropped.areas, func(a logArea) bool { return a.log == &l.log })
	}
	return c.commit(m.base)
}

// postponeMerge prepares the next pass. Called with the turn held.
func (l *Layer) postponeMerge() {
	dir, last := l.chain.dir, l.merge
	l.merge = mergePass{pause: 1 + last.steps/stepsPerAge, repeated: true}
	switch {
	case !errors.Is(last.obstacle, block.ErrNoSpace):
	case !dir.LargeBlocks:
		l.merge.awaited = mergeSpace
	case last.unmoved.shared > 0: // the log would stay, so the copies would free nothing
		last.obstacle = errUnaligned
	default: // half of the room remains for clients
		l.merge.awaited = mergeSpace + 2*last.unmoved.private
	}
	if !last.repeated && (l.merge.awaited == 0 || dir.Device.Available() < l.merge.awaited) {
		dir.Log.Info("the log of a deleted snapshot stays for now, because older snapshots need some of its blocks",
			"volume_id", l.Volume.String(), "err", last.obstacle)
	}
}
