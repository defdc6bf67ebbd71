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
// record: those that need a save first, and those of which a newer layer has another version.
func (c *Chain) RestoreCost(list []Piece, set Ranges) (needed, hidden Ranges, err error) {
	defer c.share()()
	needed, newest, err := c.current().needs(set)
	return needed, newest.where(func(p Piece) bool { return p != pieces(list).at(p.Off) }), err
}
