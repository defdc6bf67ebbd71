package chain

import (
	"errors"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/vfs"
)

// MinShared is the shortest stretch of a log that is worth a reflink, in bytes.
const MinShared = 32 << 10

// Stretch is blocks that are consecutive both in the volume and in one log.
type Stretch struct {
	Range
	Slot int64 // of the first block
	log  *log
}

// Stretches joins the Stored pieces of a sorted list.
func Stretches(list []Piece) (found []Stretch) {
	for _, p := range list {
		switch last := len(found) - 1; {
		case p.Kind != Stored:
		case last >= 0 && found[last].precedes(p):
			found[last].End = p.End
		default:
			found = append(found, Stretch{p.Range, p.slot, &p.layer.log})
		}
	}
	return found
}

func (s Stretch) precedes(p Piece) bool {
	return s.log == &p.layer.log && s.End == p.Off && s.Slot+s.Len() == p.slot
}

// Reflink shares the blocks with a file that has the volume's offsets, during their View.
func (s Stretch) Reflink(dst vfs.File) error {
	return s.log.use(func(f vfs.File) error { return dst.CloneRange(f, s.Slot, s.Off, s.Len()) })
}

// area returns the stretch's place in its log.
func (s Stretch) area() Range { return Range{Off: s.Slot, End: s.Slot + s.Len()} }

// stretches joins the Stored ones among some records of the layer.
func (l *Layer) stretches(list entries) []Stretch {
	var all pieces
	all.add(l, list)
	return Stretches(all)
}

// sharedAmong returns the ranges of those records whose blocks another file has too.
func (l *Layer) sharedAmong(list entries) (set Ranges, err error) {
	return sharedOf(l.stretches(list))
}

// sharedOf returns the parts of sorted stretches whose blocks another file has too.
func sharedOf(list []Stretch) (set Ranges, err error) {
	for _, s := range list {
		err := s.log.use(func(f vfs.File) error {
			shared, err := SharedIn(f, s.area())
			for _, r := range shared {
				set.Add(r.Shift(s.Off - s.Slot))
			}
			return err
		})
		if err != nil && !errors.Is(err, block.ErrNotFound) { // a lost log shares nothing
			return nil, err
		}
	}
	return set, nil
}

// SharedIn returns the parts of a file's range that are known to be shared with another file.
func SharedIn(f vfs.File, r Range) (set Ranges, err error) {
	states := make([]vfs.BlockState, r.Len()/BlockSize)
	if _, err = f.BlockStates(states, r.Off); errors.Is(err, block.ErrUnsupported) {
		return nil, nil
	}
	for n, state := range states {
		if state == vfs.Shared {
			set.Add(blockAt(r.Off + int64(n)*BlockSize))
		}
	}
	return set, err
}

// Where returns the ranges of those pieces of a sorted list that have one of the kinds.
func Where(list []Piece, kinds ...Kind) Ranges {
	return pieces(list).where(func(p Piece) bool { return slices.Contains(kinds, min(p.Kind, Lost)) })
}

// Open opens the log read-only, for the caller to close.
func (s Stretch) Open() (f vfs.File, err error) {
	err = s.log.dir.in(func(dir vfs.Dir) error {
		f, err = dir.Open(s.log.name, s.log.dir.LogFlags|vfs.ReadOnly)
		return err
	})
	return f, err
}

// Guess returns the snapshot's pieces in a range, or none. It waits for no edit, so they may be wrong.
func (l *Layer) Guess(r Range) []Piece {
	list := l.chain.current()
	at, err := list.position(l)
	if err != nil {
		return nil
	}
	found, _ := list[at:].content(Ranges{r})
	return found
}

// MaxHandOver is the longest range of a HandOver, in bytes.
const MaxHandOver = 32 << 20

// batchReflinks is how many reflinks other saves may have to wait for.
const batchReflinks = 64

// Donor is a Base whose blocks a log can share.
type Donor interface {
	Base
	// File returns the data, at the volume's offsets.
	File() vfs.File
	// KeepsZeros reports whether blocks of zeros should keep their space in the base.
	KeepsZeros() bool
}

// HandOver saves the long or shared needed parts of a range that the base is about to free, by
// reflinks. A Save must follow for the rest, and for what the file system refuses.
func (c *Chain) HandOver(base Donor, r Range) (err error) {
	for began := time.Now(); err == nil && r.Len() > 0 && !c.Saved(r); c.dir.Device.Advanced(began) {
		r.Off, err = c.handOverBatch(base, r)
	}
	return err
}

// handOverBatch returns how far it has come.
func (c *Chain) handOverBatch(base Donor, r Range) (end int64, err error) {
	defer c.takeTurn()()
	b := batch{chain: c, base: base, buffer: batchBuffers.Get().(*Blocks)}
	defer batchBuffers.Put(b.buffer)
	c.mu.Lock()
	b.layers, b.bitmaps = c.layers, c.bitmaps
	c.mu.Unlock()
	for r.Len() > 0 && b.steps < batchReflinks && b.used < batchBytes {
		if r.Off, err = b.reflinkFirst(base, r); err != nil {
			return 0, err
		}
	}
	if len(b.records) == 0 {
		return r.Off, nil
	}
	if err := b.prepareJournal(); err != nil {
		return 0, err
	}
	return r.Off, b.commit()
}

// reflinkFirst adds the first needed blocks of a range to the batch, or skips them. It returns their end.
func (b *batch) reflinkFirst(base Donor, r Range) (end int64, err error) {
	needed, err := b.bitmapAt(r.Off)
	if err != nil {
		return 0, err
	}
	part := needed.first(r.Clip(b.chain.extentAt(r.Off)).Clip(Range{Off: 0, End: r.Off + block.MaxFill}))
	if part.Len() <= 0 {
		return part.End, nil
	}
	shared, err := SharedIn(base.File(), part)
	// A copy of a shared block would free nothing.
	worthwhile := func(r Range) bool { return r.Len() >= MinShared || len(shared.Overlapping(r)) > 0 }
	if err != nil || !worthwhile(part) {
		return part.End, err
	}
	b.steps++
	var kind Kind
	if kind, part.End, err = base.Probe(part); err != nil || kind != Inherited || !worthwhile(part) {
		return part.End, err
	}
	blocks := packed(*b.buffer)(part)
	trusted, err := base.Trust(blocks)
	if err == nil && !trusted {
		b.used += part.Len()
		err = base.Read([]Blocks{blocks})
	}
	if err != nil || slices.ContainsFunc(blocks.Found, func(f block.Inspected) bool { return f.Condition.Bad() }) {
		return part.End, err
	}
	var data Ranges
	for n, found := range blocks.Found {
		if found.Sum != 0 || !base.KeepsZeros() {
			data.Add(blockAt(part.Off + int64(n)*BlockSize))
		}
	}
	for _, group := range data {
		if !worthwhile(group) {
			continue
		}
		if err := b.reflink(base, blocks.Part(group)); errors.Is(err, block.ErrIO) {
			return 0, b.chain.dir.Device.WriteFailed(err)
		} else if err != nil {
			return r.End, nil //nolint:nilerr // the Save copies the rest
		}
	}
	b.steps += max(0, len(data)-1)
	return part.End, nil
}

// reflink appends described blocks of the base to the target's log.
func (b *batch) reflink(base Donor, blocks Blocks) error {
	slot, err := b.layers.target().log.appendShared(base.File(), blocks.Range())
	if err != nil {
		return err
	}
	for n, found := range blocks.Found {
		at := int64(n) * BlockSize
		b.records = append(b.records, entry{Range: blockAt(blocks.Off + at), Kind: Stored, condition: found.Condition, sum: found.Sum, slot: slot + at})
	}
	return nil
}

// appendShared is append for a range of another file.
func (g *log) appendShared(src vfs.File, r Range) (off int64, err error) {
	if g.file == nil {
		if g.file, err = g.dir.open(g.name, g.dir.LogFlags|vfs.Create); err != nil {
			return 0, err
		}
	}
	g.unsynced = true
	if err := g.file.File.CloneRange(src, r.Off, g.end, r.Len()); err != nil {
		return 0, err
	}
	off, g.end = g.end, g.end+r.Len()
	g.written = max(g.written, g.end)
	return off, nil
}
