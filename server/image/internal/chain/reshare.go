package chain

import (
	"errors"
	"slices"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/vfs"
)

// This file has the chain's part of "Resharing" in ../../SNAPSHOTS.md. Images have the volume's offsets.

// UnfinishedMerge returns the oldest deleted layer and its heir, or nil twice. It frees what a
// crashed merge has written beyond the end of the heir's log.
func (c *Chain) UnfinishedMerge() (deleted, heir *Layer) {
	defer c.takeTurn()()
	list := c.current()
	at := slices.IndexFunc(list, func(m member) bool { return m.deleted })
	if at <= 0 {
		return nil, nil
	}
	list[at-1].log.trim()
	return list[at].Layer, list[at-1].Layer
}

// Sample is some blocks of a log that another file shares.
type Sample struct {
	layer   *Layer
	records entries
}

// Sample takes one short step, from an offset on, to find shared blocks. It returns nil if the step
// has none, and the offset of the next step, like Prune.
func (l *Layer) Sample(off int64) (s *Sample, next int64, err error) {
	defer l.chain.share()()
	shared, _, next, err := l.nextBlocks(off)
	if len(shared) > 0 {
		s = &Sample{l, shared}
	}
	return s, next, err
}

// nextBlocks is nextRecords for the Stored ones. A layer that has left its chain has none.
func (l *Layer) nextBlocks(off int64) (shared, private entries, end int64, err error) {
	if !slices.ContainsFunc(l.chain.current(), func(m member) bool { return m.Layer == l }) {
		return nil, nil, wholeVolume.End, nil
	}
	list, end, err := l.nextRecords(off)
	if err != nil {
		return nil, nil, 0, err
	}
	set, err := l.sharedAmong(list)
	return list.within(set...), list.within(list.rangesOf(Stored).Without(set)...), end, err
}

// SharedWith reports whether an image has a shared block that equals one of the sample.
func (s *Sample) SharedWith(image vfs.File) (bool, error) {
	var set Ranges
	for _, r := range s.records.ranges() {
		shared, err := sharedIn(image, r)
		if err != nil {
			return false, err
		}
		set = append(set, shared...)
	}
	equal, err := s.layer.chain.foundIn(image, s.records.within(set...))
	return len(equal) > 0, err
}

// foundIn returns those of at most mergeBlocks records whose checksum an image's block has too.
func (c *Chain) foundIn(image vfs.File, list entries) (equal entries, err error) {
	buffer, free := NewBlocks(Range{0, block.MaxFill})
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

// Reshare takes one short step, from an offset on, to exchange the log's private blocks for equal
// ones of an image. It returns the offset of the next step, like Prune.
func (l *Layer) Reshare(image vfs.File, off int64) (next int64, err error) {
	c := l.chain
	defer c.share()()
	_, list, next, err := l.nextBlocks(off)
	if err == nil {
		list, err = c.foundIn(image, list)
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
		if err := s.deduplicate(image); err != nil && !c.isRefusal(err) {
			return 0, err
		}
	}
	return next, nil
}

// isRefusal reports whether the file system objects only to sharing certain blocks: they are not
// aligned to its own, or lie in a full allocation group.
func (c *Chain) isRefusal(err error) bool {
	return errors.Is(err, block.ErrInvalid) || errors.Is(err, block.ErrNoSpace) && c.dir.Device.Available() > 0
}

// deduplicator is a vfs.Deduplicator for a range that starts at srcOff in src.
type deduplicator interface {
	DeduplicateFrom(src vfs.File, srcOff, off, length int64) error
}

func (s Stretch) deduplicate(image vfs.File) error {
	return s.log.use(func(f vfs.File) error {
		file, ok := f.(deduplicator)
		if !ok {
			return block.ErrUnsupported
		}
		vfs.StartRead(image, s.Off, s.Len())
		return file.DeduplicateFrom(image, s.Off, s.Slot, s.Len())
	})
}
