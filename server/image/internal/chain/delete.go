package chain

import (
	"errors"
	"slices"

	"github.com/gabion-storage/gabion/server/block"
)

// mergeBlocks is the most records that one step of a merge passes on.
const mergeBlocks = block.MaxFill / BlockSize

// Delete deletes a snapshot that will never be read again, not even after a crash. Unless older ones
// remain, it frees the space at once, also on a full disk. Commit and Merge do the rest.
func (l *Layer) Delete() error {
	c := l.chain
	defer c.exclude()()
	defer c.takeTurn()()
	var oldest layers
	c.rearrange(func(list layers) layers {
		if at, err := list.position(l); err == nil {
			list[at].deleted = true
		}
		for len(list) > 0 && list[0].deleted {
			oldest, list = append(oldest, list[0]), list[1:]
		}
		return list
	})
	var names []string
	for _, m := range oldest {
		if m.log.close(); m.log.end > 0 || len(m.index.Load().segments) > 0 {
			names = append(names, m.files()...)
		}
	}
	return c.dir.unlink(names)
}

// Merging reports whether Merge has work.
func (c *Chain) Merging() bool { return c.current().firstDeleted() >= 0 }

func (s layers) firstDeleted() int {
	return slices.IndexFunc(s, func(m member) bool { return m.deleted })
}

// Merge takes one short step towards removing the deleted layers.
func (c *Chain) Merge(base Base) error { return errors.Join(c.mergeStep(base), c.collect()) }

func (c *Chain) mergeStep(base Base) error {
	defer c.exclude()()
	e := edit{chain: c, base: base, layers: c.current()}
	if e.at = e.layers.firstDeleted(); e.at < 0 {
		return nil
	}
	l := e.layers[e.at].Layer
	buffer, free := NewBlocks(Range{0, block.MaxFill})
	defer free()
	seen, end, err := e.planMerge(buffer) // saves need not wait for these reads
	if err != nil {
		return err
	}
	defer c.takeTurn()()
	for _, p := range e.planned { // all snapshots read the same before and after, so saves need no checkpoint
		if err := p.store(buffer.Data[:0]); err != nil {
			return err
		}
		p.layer.put(p.entries)
	}
	// Without its records, no later edit can make the passed range of the layer needed again.
	l.put(entries{{Range: Range{0, end}}})
	c.changes.Add(1)
	if l.merged = end; end == wholeVolume.End {
		c.rearrange(func(list layers) layers { return slices.Delete(list, e.at, e.at+1) })
		l.log.close()
		c.dropped.files = append(c.dropped.files, l.files()...)
	} else if l.dropBlocks(seen); !c.overdue() && c.dir.Device.Room(block.MaxFill) == nil {
		return nil
	}
	return c.commit(base)
}

// planMerge plans the next needed records of a deleted layer for its older neighbour. It returns all
// the layer's remaining records before end.
func (e *edit) planMerge(buffer Blocks) (seen entries, end int64, err error) {
	l := e.layers[e.at].Layer
	if seen, end, err = l.scan(Range{l.merged, wholeVolume.End}, mergeBlocks); err != nil {
		return nil, 0, err
	}
	if len(seen) > mergeBlocks {
		seen, end = seen[:mergeBlocks], seen[mergeBlocks].Off
	}
	if len(seen) > 0 { // the neighbour may have many more records
		if limit := seen[0].Off + block.MaxDiff; seen[len(seen)-1].End > limit {
			seen, end = seen.within(Range{0, limit}), limit
		}
	}
	release := e.chain.takeTurn()
	needed, _, err := e.chain.firmNeeds(e.layers[:e.at], seen.ranges())
	release()
	if err != nil {
		return nil, 0, err
	}
	older := e.layers[:e.at].target()
	var stored entries
	for _, record := range seen.within(needed...) {
		if record.Kind == Stored {
			stored.add(record)
		} else {
			e.plan(older, record, nil)
		}
	}
	if err := l.log.read(stored, packed(buffer)); err != nil {
		return nil, 0, err
	}
	for n, record := range stored {
		content, found := buffer.At(int64(n) * BlockSize)
		e.plan(older, recordOf(record.Off, content, *found), content)
	}
	return seen, end, nil
}

// Prune takes one short step, from an offset on, to drop the masked records whose last reader was
// deleted. It returns the offset of the next step, which at the end is block.MaxVolumeSize.
func (l *Layer) Prune(base Base, off int64) (next int64, err error) {
	err = l.chain.edit(base, l, func(e *edit) error {
		masks, end, err := l.scan(Range{off, wholeVolume.End}.shift(maskOffset), 1)
		next = end - maskOffset
		for n := 0; err == nil && n < len(masks); n++ {
			own, end, err := l.scan(masks[n].shift(-maskOffset), mergeStep)
			if err != nil || len(own) > 0 || end < masks[n].End-maskOffset {
				next = end
				return errors.Join(err, e.prune(own.ranges()))
			}
		}
		return err
	})
	return next, err
}
