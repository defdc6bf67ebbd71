package chain

import (
	"errors"
	"math/bits"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/vfs"
)

// This file has the chain's part of "Resharing" in ../../SNAPSHOTS.md. Images have the volume's offsets.

// TrimHeirs frees what a crashed merge may have written beyond the end of a log. It returns the
// layers that a deleted one follows, which may have been deleted later.
func (c *Chain) TrimHeirs() (heirs []*Layer) {
	defer c.takeTurn()()
	list := c.current()
	for n := 1; n < len(list); n++ {
		if list[n].deleted {
			list[n-1].log.trim()
			heirs = append(heirs, list[n-1].Layer)
		}
	}
	return heirs
}

// Resharing exchanges the private blocks of a layer's log for equal ones of images. Its steps take
// an offset and return the next, like Prune.
type Resharing struct {
	Layer   *Layer
	Refused bool // the file system has lacked the space to share some blocks

	logEnd int64
	sample entries
}

// Resharing starts a pass.
func (l *Layer) Resharing() *Resharing {
	defer l.chain.takeTurn()()
	return &Resharing{Layer: l, logEnd: l.log.end}
}

// Sample takes one step to choose the blocks that Matches compares. A merge appends its copies, so
// it takes eight for each doubling of the distance from the log's end.
func (r *Resharing) Sample(off int64) (next int64, err error) {
	defer r.Layer.chain.share()()
	list, next, err := r.nextBlocks(off)
	for _, e := range list {
		distance := uint64(r.logEnd-e.slot) / BlockSize
		if bits.Len64(distance)-bits.TrailingZeros64(distance) <= 4 && len(r.sample) < mergeBlocks {
			r.sample.add(e)
		}
	}
	return next, err
}

// nextBlocks is nextRecords for the Stored ones. A layer that has left its chain has none.
func (r *Resharing) nextBlocks(off int64) (list entries, end int64, err error) {
	if !r.Layer.chain.current().contains(r.Layer) {
		return nil, wholeVolume.End, nil
	}
	list, end, err = r.Layer.nextRecords(off)
	return list.within(list.rangesOf(Stored)...), end, err
}

// Matches reports whether an image has a block of the sample.
func (r *Resharing) Matches(image vfs.File) (bool, error) {
	equal, err := r.Layer.chain.foundIn(image, r.sample)
	return len(equal) > 0, err
}

// foundIn returns those of at most mergeBlocks records whose checksum an image's block has too.
func (c *Chain) foundIn(image vfs.File, list entries) (equal entries, err error) {
	buffer, free := NewBlocks(Range{Off: 0, End: block.MaxFill})
	defer free()
	var parts []Blocks
	place := packed(buffer)
	for _, r := range list.ranges() {
		parts = append(parts, place(r))
	}
	if err := ReadFile(c.dir.Device, image, parts); err != nil {
		return nil, err
	}
	for n, e := range list {
		if found := buffer.Found[n]; found.Condition.Readable() && found.Sum == e.sum {
			equal.add(e)
		}
	}
	return equal, nil
}

// Share takes one step with an image.
func (r *Resharing) Share(image vfs.File, off int64) (next int64, err error) {
	l, c := r.Layer, r.Layer.chain
	defer c.share()()
	list, next, err := r.nextBlocks(off)
	if err != nil || len(list) == 0 {
		return next, err
	}
	shared, err := l.sharedAmong(list)
	if err == nil {
		list, err = c.foundIn(image, list.within(list.ranges().Without(shared)...))
	}
	if err != nil || len(list) == 0 {
		return next, err
	}
	// The log must not come to depend on blocks that a power cut can lose.
	if err := c.dir.Device.Sync(image.Datasync); err != nil {
		return 0, err
	}
	defer func() { _ = image.Evict() }() // the pages only take memory
	for _, s := range l.stretches(list) {
		switch err := s.deduplicate(image); {
		case errors.Is(err, block.ErrNoSpace): // perhaps only in one allocation group
			r.Refused = true
		case errors.Is(err, block.ErrInvalid): // the file system has larger blocks
		case err != nil:
			return 0, err
		}
	}
	return next, l.log.use(func(f vfs.File) error { return c.dir.Device.Sync(f.Datasync) })
}

func (s Stretch) deduplicate(image vfs.File) error {
	return s.log.use(func(f vfs.File) error {
		image.StartRead(s.Off, s.Len())
		return f.Deduplicate(image, s.Off, s.Slot, s.Len())
	})
}
