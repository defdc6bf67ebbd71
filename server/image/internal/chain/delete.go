package chain

import "errors"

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
	for _, m := range c.current() {
		m.merge.reconsider()
	}
	var names []string
	for _, m := range oldest {
		if m.log.close(); m.log.end > 0 || len(m.index.Load().segments) > 0 {
			names = append(names, m.files()...)
		}
	}
	err := c.dir.unlink(names)
	if err != nil {
		c.dropped.files = append(c.dropped.files, names...)
	}
	return err
}

// Prune takes one short step, from an offset on, to drop the masked records whose last reader was
// deleted. It returns the offset of the next step, which at the end is block.MaxVolumeSize.
func (l *Layer) Prune(base Base, off int64) (next int64, err error) {
	err = l.chain.edit(base, l, func(e *edit) error {
		masks, end, err := l.scan(Range{Off: off, End: wholeVolume.End}.Shift(maskOffset), 1)
		next = end - maskOffset
		for n := 0; err == nil && n < len(masks); n++ {
			own, end, err := l.scan(masks[n].Shift(-maskOffset), mergeStep)
			if err != nil || len(own) > 0 || end < masks[n].End-maskOffset {
				next = end
				return errors.Join(err, e.prune(own.ranges()))
			}
		}
		return err
	})
	return next, err
}
