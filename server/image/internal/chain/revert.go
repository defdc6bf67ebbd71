package chain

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
