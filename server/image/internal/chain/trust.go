package chain

import (
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
)

// This file is the chain's part of "Snapshots" in ../../CHECKSUMS.md.

// Newest returns the highest number of a layer, or 0.
func (c *Chain) Newest() (newest Number) {
	for _, m := range c.current() {
		newest = max(newest, m.Number)
	}
	return newest
}

// Trusted returns the number up to which layers need only blocks whose checksums the base has stored.
func (c *Chain) Trusted() Number { return Number(c.trusted.Load()) }

// SetTrusted sets the result of Trusted. The base stores that number.
func (c *Chain) SetTrusted(n Number) { c.trusted.Store(uint32(n)) }

// AwaitsBaseSync reports whether an edit relies on data or checksums that may not be durable.
func (c *Chain) AwaitsBaseSync() bool {
	defer c.takeTurn()()
	return c.syncBase
}

// inherit notes that a snapshot may come to read blocks that another layer already needs. If that
// layer is not trusted, their checksums may not be durable.
func (e *edit) inherit(set Ranges) {
	if len(set) > 0 && e.chain.Trusted() < e.chain.Newest() {
		e.chain.syncBase = true
	}
}

// Unchanged returns the parts of a range that one of some layers certainly reads from the base. It
// waits for no lock, so the base may call it during a save or an edit.
func (c *Chain) Unchanged(r Range, readers []*Layer) (Ranges, error) {
	for {
		list := c.current()
		found, err := list.inheritedBy(Ranges{r}.Without(c.tornAtOpen), readers)
		if slices.Equal(list, c.current()) { // a deleted layer loses its records
			return found, err
		}
	}
}

// inheritedBy visits the layers in the direction in which records move, so that it misses none.
func (s layers) inheritedBy(set Ranges, readers []*Layer) (found Ranges, err error) {
	for n := len(s) - 1; n >= 0 && len(set) > 0 && !s[n].Broken; n-- {
		own, err := s[n].records(set)
		if err != nil {
			return nil, err
		}
		if set = set.Without(own.ranges()); !slices.Contains(readers, s[n].Layer) {
			continue
		}
		masked, doubtful, err := s[n].mask(set)
		if err != nil {
			return nil, err
		}
		rest := masked.Union(doubtful)
		found, set = found.Union(set.Without(rest)), rest
	}
	return found, nil
}

// SetChecked says whether the snapshot has checksums. If not, its edits vouch for no block.
func (l *Layer) SetChecked(on bool) { l.unchecked.Store(!on) }

// confirms reports whether a version has stored a block as good, with the same content as in other.
func (v *version) confirms(other Blocks, off int64) bool {
	_, found := v.At(off)
	return found.Condition == block.Good && v.pieces.at(off).Kind == Stored && v.equal(other, off)
}

// keepChecksum makes an unchecked block good if it takes the place of an equal good one. It leaves a
// plausible block alone: that may be a lost write, which must not outvote other replicas.
func (e *edit) keepChecksum(replaced, shared Blocks, place Piece, off int64) {
	_, known := replaced.At(off)
	switch _, found := shared.At(off); {
	case known.Condition != block.Good || found.Condition != block.Unchecked:
	case place.Kind == Stored:
		e.markGood(place)
	default:
		e.vouched = append(e.vouched, block.Verdict{Kind: block.Vouch, Offset: off, Sum: found.Sum})
	}
}

// markGood changes the condition of a Stored record.
func (e *edit) markGood(p Piece) {
	p.condition = block.Good
	p.layer.put(entries{p.entry})
	e.chain.noteEdit(p.Range)
}

// vouch gives the base the checksums of blocks in ascending order, and reports whether it took them.
func (e *edit) vouch(verdicts []block.Verdict) (ok bool, err error) {
	if len(verdicts) == 0 {
		return true, nil
	}
	if ok, err = e.base.Vouch(verdicts); !ok || err != nil {
		return false, err
	}
	e.chain.syncBase = true
	e.chain.changes.Add(1)
	return true, nil
}

// Resolve vouches for blocks or condemns them, in ascending order within block.MaxFill bytes. A
// verdict that only confirms what is stored holds for all snapshots that read the block.
func (l *Layer) Resolve(base Base, verdicts []block.Verdict) error {
	var set Ranges
	for _, v := range verdicts {
		set.Add(blockAt(v.Offset))
	}
	b, free := NewBlocks(set.Bounds())
	defer free()
	return l.chain.edit(base, l, func(e *edit) error {
		places, err := e.layers[e.at:].content(set)
		if err == nil {
			err = ReadPieces(base, b, places)
		}
		if err != nil {
			return err
		}
		confirmed, err := e.confirm(places, b, verdicts)
		if err != nil {
			return err
		}
		for _, v := range verdicts {
			_, found := b.At(v.Offset)
			*found = judged(v, found.Sum)
		}
		w := write{edit: e, next: b, set: set.Without(confirmed)}
		return w.run()
	})
}

// judged describes a block with a given checksum after a verdict.
func judged(v block.Verdict, sum uint32) block.Inspected {
	switch {
	case v.Kind == block.CondemnBlind:
		return block.Inspected{Condition: block.Condemned, Sum: sum}
	case v.Sum == sum:
		return block.Inspected{Sum: sum}
	case v.Kind == block.Vouch:
		return block.Inspected{Condition: block.Corrupt, Sum: sum, Expected: v.Sum, Expects: true}
	}
	return block.Inspected{Condition: block.Condemned, Sum: sum, Expected: v.Sum, Expects: true}
}

// confirm vouches in place for the blocks that are unverified, and returns those that need no more.
func (e *edit) confirm(places pieces, b Blocks, verdicts []block.Verdict) (confirmed Ranges, err error) {
	var forBase []block.Verdict
	var inBase Ranges
	for _, v := range verdicts {
		p := places.at(v.Offset)
		_, found := b.At(v.Offset)
		switch {
		case judged(v, found.Sum) == *found:
			confirmed.Add(blockAt(v.Offset))
		case v.Kind != block.Vouch || v.Sum != found.Sum || found.Condition.Bad():
		case p.Kind == Stored:
			e.markGood(p)
			confirmed.Add(p.Range)
		case p.Kind == Inherited:
			forBase = append(forBase, v)
			inBase.Add(blockAt(v.Offset))
		}
	}
	if ok, err := e.vouch(forBase); !ok {
		return confirmed, err
	}
	return confirmed.Union(inBase), nil
}
