package chain

import (
	"errors"

	"github.com/gabion-storage/gabion/internal/block"
)

// Undone returns blocks of a set that are equal in two snapshots although they have records between
// them: they have changed back, as in a revert, or were saved ahead in vain. It reads only such
// candidates, and only if their checksums are equal.
func (l *Layer) Undone(base Base, other *Layer, set Ranges) (same Ranges, err error) {
	twice, err := l.changedTwice(other, set)
	if err != nil {
		return nil, err
	}
	set = twice.Union(streamed(set))
	for r := range set.Bounds().Split(block.MaxFill) {
		equal, err := l.equalIn(base, other, Ranges{r}.Within(set))
		if err != nil {
			return nil, err
		}
		same = append(same, equal...)
	}
	return same, nil
}

// changedTwice returns the parts of a set that have several records between two snapshots.
func (l *Layer) changedTwice(other *Layer, set Ranges) (twice Ranges, err error) {
	defer l.chain.share()()
	list := l.chain.current()
	a, errA := list.position(l)
	b, errB := list.position(other)
	between := list[min(a, b):max(a, b)]
	if err := errors.Join(errA, errB); err != nil || len(between) < 2 {
		return nil, err
	}
	var once Ranges
	for _, m := range between {
		own, err := m.records(set)
		if err != nil {
			return nil, err
		}
		twice, once = twice.Union(own.ranges().Within(once)), once.Union(own.ranges())
	}
	return twice, nil
}

// equalIn compares two snapshots in a set within block.MaxFill bytes.
func (l *Layer) equalIn(base Base, other *Layer, set Ranges) (same Ranges, err error) {
	if len(set) == 0 {
		return nil, nil
	}
	a, freeA := NewBlocks(set.Bounds())
	defer freeA()
	b, freeB := NewBlocks(set.Bounds())
	defer freeB()
	if err := errors.Join(l.guessSums(base, a, set), other.guessSums(base, b, set)); err != nil {
		return nil, err
	}
	var likely Ranges
	for off := range set.Blocks {
		if n := (off - a.Off) / BlockSize; a.Found[n].Sum != 0 && a.Found[n].Sum == b.Found[n].Sum {
			likely.Add(blockAt(off))
		}
	}
	if err := errors.Join(l.Read(base, a, likely), other.Read(base, b, likely)); err != nil {
		return nil, err
	}
	for off := range likely.Blocks {
		if a.equal(b, off) {
			same.Add(blockAt(off))
		}
	}
	return same, nil
}

// guessSums gives the blocks of a set their stored checksums, or 0.
func (l *Layer) guessSums(base Base, b Blocks, set Ranges) error {
	clear(b.Found)
	return l.View(set, func(list []Piece) error {
		for _, p := range list {
			if !inBase(p) {
				b.Part(p.Range).Found[0] = p.Found()
			} else if _, err := base.Trust(b.Part(p.Range)); err != nil {
				return err
			}
		}
		return nil
	})
}
