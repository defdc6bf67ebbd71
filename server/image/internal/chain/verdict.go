package chain

import "github.com/gabion-storage/gabion/internal/block"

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
