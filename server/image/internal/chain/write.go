package chain

import (
	"errors"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
)

// Write gives the snapshot those blocks of b that are in a set, with their conditions, and returns
// the ones that it had to store. b has at most block.MaxFill bytes. No other snapshot changes,
// except that bad blocks may be repaired. Commit makes it durable, like all edits.
func (l *Layer) Write(base Base, b Blocks, set Ranges) (stored Ranges, err error) {
	err = l.chain.edit(base, l, func(e *edit) error {
		w := write{edit: e, next: b, set: set}
		defer func() { stored = w.stored }()
		return w.run()
	})
	return stored, err
}

// Offer is a Write of content that only wanted can recognise. It returns the blocks that it has not
// found nearby in the chain, and leaves those unchanged.
func (l *Layer) Offer(base Base, set Ranges, wanted func(off int64, content []byte) bool) (missing Ranges, err error) {
	b, free := NewBlocks(set.Bounds())
	defer free()
	err = l.chain.edit(base, l, func(e *edit) error {
		w := write{edit: e, next: b, set: set, wanted: wanted}
		defer func() { missing = set.Without(w.set) }()
		return w.run()
	})
	return missing, err
}

// write is an edit that changes the content of a snapshot.
type write struct {
	*edit
	next   Blocks
	set    Ranges
	wanted func(off int64, content []byte) bool // nil if next is known
	stored Ranges

	own       version // the layer's records
	inherited version // what it would read without them
	older     version // the records that keep older snapshots from reading this layer
	needed    Ranges  // where older snapshots do read it
	readers   pieces  // for needed: the layers that get the old content
}

// version is some pieces and their content. Blocks that were not read count as Unreadable.
type version struct {
	pieces pieces
	Blocks
}

// read reads the pieces that match.
func (v *version) read(base Base, match func(Piece) bool) error {
	for n := range v.Found {
		v.Found[n] = block.Inspected{Condition: block.Unreadable}
	}
	return ReadPieces(base, v.Blocks, slices.DeleteFunc(slices.Clone(v.pieces), func(p Piece) bool { return !match(p) }))
}

func (w *write) run() error {
	for _, v := range []*version{&w.own, &w.inherited, &w.older} {
		var free func()
		v.Blocks, free = NewBlocks(w.next.Range())
		defer free()
	}
	if err := w.survey(); err != nil {
		return err
	}
	if w.wanted != nil {
		w.recognise()
	}
	masked, doubtful, err := w.layers[w.at].mask(w.set)
	if err != nil {
		return err
	}
	if w.readers, err = w.layers[:w.at].readers(w.needed); err != nil {
		return err
	}
	for off := range w.set.Blocks {
		w.decide(off)
	}
	if err := w.chain.dir.Device.Room(w.plannedBytes()); err != nil {
		return err
	}
	if err := w.apply(); err != nil {
		return err
	}
	w.setMask(masked.Union(doubtful), Inherited)
	return w.prune(w.stored)
}

// survey reads the versions, as far as they may matter.
func (w *write) survey() (err error) {
	var errOwn, errInherited error
	w.own.pieces, errOwn = w.layers[w.at : w.at+1].resolve(w.set)
	w.inherited.pieces, errInherited = w.layers[w.at+1:].resolve(w.set)
	w.needed, w.older.pieces, err = w.chain.firmNeeds(w.layers[:w.at], w.set)
	if err = errors.Join(err, errOwn, errInherited); err != nil {
		return err
	}
	fromBase := w.inherited.pieces.where(inBase)
	held, err := w.hold(fromBase)
	if err != nil {
		return err
	}
	w.inherited.pieces = slices.DeleteFunc(w.inherited.pieces, inBase)
	w.inherited.pieces.add(nil, entriesOf(held, Inherited, 0))
	w.inherited.pieces.add(nil, entriesOf(fromBase.Without(held), Lost, 0))
	w.inherited.pieces.sort()
	return errors.Join(
		w.own.read(w.base, func(p Piece) bool { return !inBase(p) && w.matters(p) }),
		w.inherited.read(w.base, w.matters),
		w.older.read(w.base, w.matters),
	)
}

// matters reports whether a piece may have the new content, or may have to be passed on.
func (w *write) matters(p Piece) bool {
	_, next := w.next.At(p.Off)
	return p.Kind != Stored || w.wanted != nil || p.sum == next.Sum || p.expects || w.needed.Has(p.Off)
}

// recognise reduces an offer to the blocks whose content it finds.
func (w *write) recognise() {
	var known Ranges
	for off := range w.set.Blocks {
		next, described := w.next.At(off)
		found := slices.ContainsFunc([]*version{&w.inherited, &w.own, &w.older}, func(v *version) bool {
			content, found := v.At(off)
			*described = block.Inspected{Sum: found.Sum}
			return found.Condition.Readable() && w.wanted(off, content) && copy(next, content) > 0
		})
		if !found {
			w.next.Part(blockAt(off)).Clear(block.Good)
		}
		if found || w.wanted(off, next) {
			known.Add(blockAt(off))
		}
	}
	w.set = known
}

// readers assigns each part of a needed set to the newest layer that has not masked it. A masked one
// would have to pass its records on when it is filled, and so would each one after it.
func (s layers) readers(set Ranges) (found pieces, err error) {
	for n := len(s) - 1; n >= 0 && len(set) > 0; n-- {
		own, errOwn := s[n].records(set)
		masked, _, errMask := s[n].mask(set)
		if err := errors.Join(errOwn, errMask); err != nil {
			return nil, err
		}
		if len(own) > 0 {
			break
		}
		found.add(s[n].Layer, entriesOf(set.Without(masked), Inherited, 0))
		set = masked
	}
	found.add(s.target(), entriesOf(set, Inherited, 0))
	return found.sort(), nil
}

// decide plans the records of one block.
func (w *write) decide(off int64) {
	l, current := w.layers[w.at].Layer, &w.own
	if inBase(w.own.pieces.at(off)) {
		current = &w.inherited
	}
	_, old := current.At(off)
	_, next := w.next.At(off)
	repairs := old.Expects && old.Expected == next.Sum && next.Condition == block.Good
	if l.unchecked.Load() && next.Condition == block.Good && !repairs && !w.own.confirms(w.next, off) && !w.older.confirms(w.next, off) {
		next.Condition = block.Unchecked
	}
	unchanged := current.equal(w.next, off)
	if !unchanged && !repairs && w.needed.Has(off) {
		w.planBlock(w.readers.at(off).layer, current.Blocks, off)
	}
	switch {
	case w.inherited.equal(w.next, off):
		w.keepChecksum(w.next, w.inherited.Blocks, w.inherited.pieces.at(off), off)
		if current == &w.own {
			w.planRemoval(l, blockAt(off))
		}
	case !unchanged:
		if repairs { // for the newer snapshots too
			if l = current.pieces.at(off).layer; l == nil {
				l = w.layers.target()
			}
		}
		w.planBlock(l, w.next, off)
		w.stored.Add(blockAt(off))
	default:
		w.keepChecksum(w.next, w.own.Blocks, w.own.pieces.at(off), off)
	}
	if w.older.equal(w.next, off) {
		w.planRemoval(w.older.pieces.at(off).layer, blockAt(off))
	}
}

// Share drops the records in a range that have the same content as the base. sums has the checksums
// that the base's blocks probably have. The range has at most block.MaxFill bytes.
func (c *Chain) Share(base Base, r Range, sums []uint32) error {
	candidates := func(list layers) (pieces, error) {
		_, instead, err := list.needs(Ranges{r})
		return slices.DeleteFunc(instead, func(p Piece) bool { return p.Kind != Stored || p.sum != sums[(p.Off-r.Off)/BlockSize] }), err
	}
	if found, err := candidates(c.current()); err != nil || len(found) == 0 {
		return err
	}
	logged, freeLogged := NewBlocks(r)
	defer freeLogged()
	live, freeLive := NewBlocks(r)
	defer freeLive()
	return c.edit(base, nil, func(e *edit) error {
		found, err := candidates(e.layers)
		if err != nil {
			return err
		}
		held, err := e.hold(found.where(func(Piece) bool { return true }))
		if err != nil {
			return err
		}
		if err := errors.Join(ReadPieces(base, logged, found), base.Read([]Blocks{live})); err != nil {
			return err
		}
		for off := range held.Blocks {
			if logged.equal(live, off) {
				e.planRemoval(found.at(off).layer, blockAt(off))
				e.keepChecksum(logged, live, Piece{}, off)
			}
		}
		return e.apply()
	})
}

// Adopt gives the snapshot the content of another one of its chain, in a set within one extent. It
// returns the blocks that it has left unchanged because they are known to be bad.
func (l *Layer) Adopt(base Base, from *Layer, set Ranges) (missing Ranges, err error) {
	err = l.chain.edit(base, l, func(e *edit) (err error) {
		set, err = e.adoptInPlace(from, set)
		return err
	})
	if err != nil {
		return nil, err
	}
	for r := range set.Bounds().Split(block.MaxFill) {
		bad, err := l.copyFrom(base, from, Ranges{r}.Within(set))
		if err != nil {
			return nil, err
		}
		missing = append(missing, bad...)
	}
	return missing, nil
}

// adoptInPlace adopts the parts of a set that need no copy, and returns the rest.
func (e *edit) adoptInPlace(from *Layer, set Ranges) (rest Ranges, err error) {
	other, err := e.layers.position(from)
	if err != nil {
		return nil, err
	}
	masked, doubtful, errMask := e.layers[other].mask(set)
	between, errBetween := e.layers[min(other, e.at):max(other, e.at)].resolve(set.Without(masked).Without(doubtful))
	if err := errors.Join(errMask, errBetween); err != nil {
		return nil, err
	}
	same := between.where(inBase)
	e.inherit(same)
	e.setMask(same, Inherited)
	return set.Without(same).Without(masked), e.mask(masked)
}

func (l *Layer) copyFrom(base Base, from *Layer, set Ranges) (bad Ranges, err error) {
	if len(set) == 0 {
		return nil, nil
	}
	b, free := NewBlocks(set.Bounds())
	defer free()
	if err := from.Read(base, b, set); err != nil {
		return nil, err
	}
	for off := range set.Blocks {
		if _, found := b.At(off); !found.Condition.Readable() {
			bad.Add(blockAt(off))
		}
	}
	from.report(DamageIn(b, bad))
	_, err = l.Write(base, b, set.Without(bad))
	return bad, err
}

// Restored drops the records of those pieces that no newer layer hides from the base. The caller has
// read the pieces, which are sorted, and has written them to the base, which nobody else changes.
func (c *Chain) Restored(base Base, list []Piece) error {
	set := Where(list, Stored)
	if len(set) == 0 {
		return nil
	}
	return c.edit(base, nil, func(e *edit) error {
		_, newest, err := e.layers.needs(set)
		if err != nil {
			return err
		}
		// A slot is never reused, so an equal piece has the same content.
		held, err := e.hold(newest.where(func(p Piece) bool { return p == pieces(list).at(p.Off) }))
		if err != nil {
			return err
		}
		for off := range held.Blocks {
			e.planRemoval(newest.at(off).layer, blockAt(off))
		}
		return e.apply()
	})
}

// RestoreCost returns the parts of a set for which writing the sorted pieces to the base frees no
// block of a log. Those in needed take a save first. Those in kept have another version in a newer
// layer, or share their block with another file.
func (c *Chain) RestoreCost(list []Piece, set Ranges) (needed, kept Ranges, err error) {
	defer c.share()()
	needed, newest, err := c.current().needs(set)
	if err != nil {
		return nil, nil, err
	}
	shared, err := sharedOf(Stretches(newest))
	hidden := newest.where(func(p Piece) bool { return c.dir.LargeBlocks || p != pieces(list).at(p.Off) })
	return needed, hidden.Union(shared), err
}
