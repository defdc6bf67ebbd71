package chain

import (
	"errors"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
)

// View calls visit with the snapshot's pieces in a set, in order. The base may change during that
// call. A second call then has the pieces that were saved meanwhile, which replace what visit has
// taken from the base. visit must not call the chain, except for ReadPieces.
func (l *Layer) View(set Ranges, visit func([]Piece) error) error {
	c := l.chain
	defer c.share()()
	saves, list := c.saves.Load(), c.current()
	at, err := list.position(l)
	if err != nil {
		return err
	}
	found, err := list[at:].content(set)
	if err != nil {
		return err
	}
	set = found.where(inBase)
	if err := visit(found); err != nil || len(set) == 0 || c.saves.Load() == saves {
		return err
	}
	// Only Append changes the list meanwhile, so the position holds.
	targets := slices.DeleteFunc(slices.Clone(c.current()[at:]), func(m member) bool { return m.saved.Load() <= saves })
	if found, err = targets.resolve(set); err != nil {
		return err
	}
	if found = slices.DeleteFunc(found, inBase); len(found) == 0 {
		return nil
	}
	return visit(found)
}

// Read fills those blocks of b that are in a set, and describes them. A bad block is no error.
func (l *Layer) Read(base Base, b Blocks, set Ranges) error {
	return l.View(set, func(found []Piece) error { return ReadPieces(base, b, found) })
}

// ReadPieces is Read for pieces in ascending order, during their View.
func ReadPieces(base Base, b Blocks, list []Piece) error {
	var fromBase []Blocks
	var stored byLayer
	for _, p := range list {
		switch p.Kind {
		case Inherited:
			fromBase = append(fromBase, b.Part(p.Range))
		case Stored:
			stored.add(p)
		default:
			b.Part(p.Range).Clear(p.Found().Condition)
		}
	}
	err := base.Read(fromBase)
	for n := 0; err == nil && n < len(stored); n++ {
		err = stored[n].layer.log.read(stored[n].entries, b.Part)
	}
	return err
}

// byLayer groups entries, which must be added in ascending order.
type byLayer []layerEntries

type layerEntries struct {
	layer   *Layer
	entries entries
}

func (s *byLayer) add(p Piece) {
	n := slices.IndexFunc(*s, func(group layerEntries) bool { return group.layer == p.layer })
	if n < 0 {
		n, *s = len(*s), append(*s, layerEntries{layer: p.layer})
	}
	(*s)[n].entries.add(p.entry)
}

// Holes returns the parts of a set that are known to be zeros. It reads no data.
func (l *Layer) Holes(base Base, set Ranges) (holes Ranges, err error) {
	err = l.View(set, func(list []Piece) error {
		var seen, found Ranges
		for _, p := range list {
			if seen.Add(p.Range); p.Kind == Zeros {
				found.Add(p.Range)
			}
		}
		inBase, err := probe(base, pieces(list).where(inBase), Zeros)
		holes = holes.Without(seen).Union(found).Union(inBase)
		return err
	})
	return holes, err
}

// probe returns the parts of a set that are of one kind in the base.
func probe(base Base, set Ranges, wanted Kind) (found Ranges, err error) {
	for rest := set.Bounds(); rest.Len() > 0; {
		rest.Off = max(rest.Off, set.Overlapping(rest)[0].Off)
		kind, end, err := base.Probe(rest)
		if err != nil {
			return nil, err
		}
		if kind == wanted {
			found.Add(Range{Off: rest.Off, End: end})
		}
		rest.Off = end
	}
	return found.Within(set), nil
}

// Differences returns the parts of a range that two snapshots of a chain do not read from the same
// place. It reads only the indexes of the layers from one to the other.
func (l *Layer) Differences(other *Layer, r Range) (Ranges, error) {
	defer l.chain.share()()
	list := l.chain.current()
	a, errA := list.position(l)
	b, errB := list.position(other)
	if err := errors.Join(errA, errB); err != nil {
		return nil, err
	}
	found, err := list[min(a, b):max(a, b)].resolve(Ranges{r})
	same := found.where(inBase)
	for _, m := range []member{list[a], list[b]} {
		masked, doubtful, failure := m.mask(same)
		same, err = same.Without(masked).Without(doubtful), errors.Join(err, failure)
	}
	return Ranges{r}.Without(same), err
}

// Own returns the parts of a range that no newer snapshot reads from the same place: those in logs or
// lost, and those in the base. It also verifies that part of the layer's index, and of the deleted
// layers that it is the heir of.
func (l *Layer) Own(r Range) (inLogs, inBase Ranges, err error) {
	defer l.chain.share()()
	list := l.chain.current()
	at, err := list.position(l)
	if err != nil {
		return nil, nil, err
	}
	masked, inLogs, err := list[at].mask(Ranges{r})
	open := Ranges{r}.Without(masked)
	for n := at; n == at || n < len(list) && list[n].deleted; n++ {
		for _, s := range list[n].index.Load().segments {
			err = errors.Join(err, s.verify(r), s.verify(r.Shift(maskOffset)))
		}
	}
	for n := at; err == nil && n < len(list) && len(open) > 0; n++ {
		if n > at {
			open, _, err = list[n].mask(open)
		}
		own, failure := list[n].records(open)
		open, err = open.Without(own.ranges()), errors.Join(err, failure)
		inLogs = inLogs.Union(slices.DeleteFunc(own, func(e entry) bool { return e.Kind == Zeros }).ranges())
	}
	return inLogs, open, err
}

// NoBase is the Base of a chain whose volume is not on the disk.
type NoBase struct{}

// Read implements Base.
func (NoBase) Read(parts []Blocks) error {
	for _, part := range parts {
		part.Clear(block.Unreadable)
	}
	return nil
}

// Probe implements Base.
func (NoBase) Probe(r Range) (Kind, int64, error) { return Lost, r.End, nil }

// Trust implements Base.
func (NoBase) Trust(Blocks) (bool, error) { return false, nil }

// Drain implements Base.
func (NoBase) Drain(Range) bool { return false }

// Vouch implements Base.
func (NoBase) Vouch([]block.Verdict) (bool, error) { return false, nil }

// Sync implements Base.
func (NoBase) Sync() error { return nil }

// Revise implements Base.
func (NoBase) Revise() (uint64, error) { return 0, nil }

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
