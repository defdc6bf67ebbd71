package chain

// maxBitmaps is the memory for the bitmaps of one chain, in bytes.
const maxBitmaps = 64 << 20

// bitmaps caches, by the offset of their extent, which blocks of the base must be saved before they
// change. It belongs to one target. Changes need both the chain's turn and its mu.
type bitmaps map[int64]bitmap

// bitmap has a bit for each block of an extent. nil stands for zeros.
type bitmap []uint64

// word locates the bit of a block. Extents are aligned to their size.
func (b bitmap) word(off int64) (word *uint64, bit uint64) {
	n := off / BlockSize
	return &b[n/64%int64(len(b))], 1 << (n % 64)
}

// next returns the first block of a range whose bit has a value, or the range's end.
func (b bitmap) next(r Range, value bool) int64 {
	for off := r.Off; b != nil && off < r.End; off += BlockSize {
		if word, bit := b.word(off); (*word&bit != 0) == value {
			return off
		}
	}
	return r.End
}

// first returns the first blocks in a row of a range whose bits are set. The result may be empty.
func (b bitmap) first(r Range) Range {
	r.Off = b.next(r, true)
	return Range{Off: r.Off, End: b.next(r, false)}
}

func (b bitmap) set(r Range, value bool) {
	const perWord = 64 * BlockSize
	for part := range r.Split(perWord) {
		word, first := b.word(part.Off)
		bits := first<<(part.Len()/BlockSize) - first
		if *word &^= bits; value {
			*word |= bits
		}
	}
}

// neededIn returns the blocks of a range that a loaded bitmap lists.
func (s bitmaps) neededIn(r Range, extentSize int64) (set Ranges) {
	for rest := range r.Split(extentSize) {
		for b := s[rest.Off/extentSize*extentSize]; rest.Len() > 0; {
			part := b.first(rest)
			set.Add(part)
			rest.Off = part.End
		}
	}
	return set
}

// extentAt returns the extent that contains an offset.
func (c *Chain) extentAt(off int64) Range {
	size := c.dir.ExtentSize
	return Range{Off: 0, End: size}.Shift(off / size * size)
}

// Saved reports whether a range of the base is known to need no Save. It does not block. The answer
// holds until the next Append, and for a write that Base.Drain would wait for.
func (c *Chain) Saved(r Range) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.layers.target() == nil {
		return true
	}
	for part := range r.Split(c.dir.ExtentSize) {
		if b, ok := c.bitmaps[c.extentAt(part.Off).Off]; !ok || b.next(part, true) < part.End {
			return false
		}
	}
	c.streams.notePassed(r)
	return true
}

// Needed returns the blocks of a range that a snapshot reads from the base.
func (c *Chain) Needed(r Range) (Ranges, error) {
	if c.Saved(r) {
		return nil, nil
	}
	needed, _, err := c.current().needs(Ranges{r})
	return needed, err
}

// InLogs returns the blocks of a set whose last save has taken space in a log.
func (c *Chain) InLogs(set Ranges) (Ranges, error) {
	_, newest, err := c.current().needs(set)
	return Where(newest, Stored), err
}

// commitExtent makes the edits in the extent of a range durable, so that the blocks which are not
// needed now are not needed after a crash either. Called with the turn held.
func (c *Chain) commitExtent(base Base, r Range) error {
	if c.editedAll || c.edited[c.extentAt(r.Off).Off] {
		return c.commit(base)
	}
	return nil
}

// bitmapAt returns the bitmap of the extent that contains an offset, loading it if necessary.
func (b *batch) bitmapAt(off int64) (bitmap, error) {
	c, extent := b.chain, b.chain.extentAt(off)
	loaded, ok := b.bitmaps[extent.Off]
	if ok {
		return loaded, nil
	}
	needed, _, err := c.firmNeeds(b.layers, Ranges{extent})
	if err == nil {
		err = c.commitExtent(b.base, extent)
	}
	if err != nil {
		return nil, err
	}
	words := extent.Len() / BlockSize / 64
	if len(needed) > 0 {
		loaded = make(bitmap, words)
	}
	for _, r := range needed {
		loaded.set(r, true)
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if int64(len(b.bitmaps))*words*8 >= maxBitmaps {
		for random := range b.bitmaps {
			delete(b.bitmaps, random)
			break
		}
	}
	b.bitmaps[extent.Off] = loaded
	return loaded, nil
}

// forget discards the bitmaps of a range, so that its writers wait for the turn, which the caller holds.
func (c *Chain) forget(r Range) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.isLong(r) {
		clear(c.bitmaps)
		return
	}
	for part := range r.Split(c.dir.ExtentSize) {
		delete(c.bitmaps, c.extentAt(part.Off).Off)
	}
}
