package chain

import (
	"errors"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
)

// This file saves blocks before sequential writes reach them; see "Saving ahead" in DESIGN.md.

const (
	aheadUnit     = block.MaxFill // a stream saves ahead up to the next multiple
	streamBatches = 8             // that a series of writes must take part in to be a stream
	maxStreams    = 8
	maxCandidates = 128 // so many scattered writes may lie between two of a new stream
)

// series is writes of which each has continued the one before.
type series struct {
	Range
	reach   int64  // the end of what it may have saved
	used    int64  // the bytes that were written between End and reach
	batches int    // that it has taken part in
	last    uint64 // the latest of them
}

// streams finds the series among the writes that need saves. The chain's mu guards it.
type streams struct {
	target Number
	// Both lists end with the latest. They are apart so that scattered writes displace no stream.
	candidates, established []series
}

// note adds a write of a batch, and returns what its stream should save ahead. That may be empty.
func (s *streams) note(r Range, batch uint64) Range {
	found, ok := takeContinued(&s.established, r)
	if !ok {
		found, ok = takeContinued(&s.candidates, r)
	}
	if !ok {
		found = series{Range: r, batches: 1, last: batch}
	}
	if found.last != batch { // writes that share a batch share its sync anyway
		found.batches, found.last = found.batches+1, batch
	}
	if found.End, found.reach, found.used = r.End, r.End, 0; found.batches < streamBatches {
		s.candidates = withLatest(s.candidates, found, maxCandidates)
		return Range{}
	}
	found.reach = min(r.End+found.Len(), (r.End+aheadUnit-1)/aheadUnit*aheadUnit)
	s.established = withLatest(s.established, found, maxStreams)
	return Range{Off: r.End, End: found.reach}
}

// notePassed counts a write that needs no save towards the streams that have saved ahead for it.
func (s *streams) notePassed(r Range) {
	for n := range s.established {
		e := &s.established[n]
		e.used += max(0, r.Clip(Range{Off: e.End, End: e.reach}).Len())
	}
}

// takeContinued removes the series that a write continues. At least half of the blocks between them
// must have been written, or writes with a stride would save everything.
func takeContinued(list *[]series, r Range) (found series, ok bool) {
	for n := range *list {
		if s := &(*list)[n]; r.Off <= s.reach && s.End < r.End && r.Off-s.End <= 2*s.used {
			found = *s
			*list = slices.Delete(*list, n, n+1)
			return found, true
		}
	}
	return series{}, false
}

func withLatest(list []series, latest series, limit int) []series {
	if len(list) == limit {
		list = slices.Delete(list, 0, 1)
	}
	return append(list, latest)
}

// followStreams finds what the streams among the batch's changes are about to write.
func (b *batch) followStreams(changes []*Change) {
	c := b.chain
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, change := range changes {
		if !change.MayStream {
			continue
		}
		b.hasWrite = true
		if target := b.layers.target().Number; c.streams.target != target {
			c.streams = streams{target: target}
		}
		if next := c.streams.note(grid.WholeBlocks(change.Off, int64(len(change.Data))), c.saves.Load()); next.Len() > 0 {
			b.ahead = b.ahead.Union(Ranges{next})
		}
	}
}

// saveAhead adds the blocks ahead of the streams to a batch that has its own content and room in the
// journal. It writes both to the end of the log, and returns their length. If that is 0, the batch is
// unchanged and its content is not written.
func (b *batch) saveAhead(own []byte) (written int, err error) {
	records, content := b.readAhead(own)
	if len(records) == 0 {
		return 0, nil
	}
	// The journal must not name the blocks yet, because a batch that fails closes it.
	g := &b.layers.target().log
	if err := g.writeAt(content, g.end); errors.Is(err, block.ErrNoSpace) {
		g.trim()
		return 0, nil
	} else if err != nil {
		return 0, err
	}
	b.records = append(b.records, records...)
	return len(content), nil
}

// readAhead returns the records of the sound blocks ahead, and appends those that are Stored to content.
func (b *batch) readAhead(content []byte) (records entries, _ []byte) {
	set, device := b.neededAhead(len(content)), b.chain.dir.Device
	if len(set) == 0 || device.Available() < ampleRoom || device.Room(set.Size()) != nil {
		return nil, content
	}
	place := packed(Blocks{Data: b.buffer.Data[len(content):], Found: b.buffer.Found})
	parts := make([]Blocks, len(set))
	for n, r := range set {
		parts[n] = place(r)
	}
	if b.base.Read(parts) != nil {
		return nil, content
	}
	for _, part := range parts {
		for r := range part.Range().Split(BlockSize) {
			old, found := part.At(r.Off)
			if unsound(*found) {
				continue
			}
			e := recordOf(r.Off, old, *found)
			if records.add(e); e.Kind == Stored {
				content = append(content, old...)
			}
		}
	}
	return records, content
}

// neededAhead returns the needed blocks ahead that the batch lacks, as far as they fit into its buffer
// and the journal. It loads no bitmap.
func (b *batch) neededAhead(used int) (set Ranges) {
	if len(b.ahead) == 0 {
		return nil
	}
	j := &b.layers.target().journal
	room := min(int64(batchBytes-used), int64((j.pages-j.used)*entriesPerPage-len(b.records))*BlockSize)
	for _, r := range b.ahead.Without(sorted(slices.Clone(b.records)).ranges()) {
		for _, part := range b.bitmaps.neededIn(r, b.chain.dir.ExtentSize) {
			part.End = min(part.End, part.Off+room)
			set.Add(part)
			room -= part.Len()
		}
	}
	return set
}

// unsound reports whether a block awaits a repair or a verdict.
func unsound(found block.Inspected) bool { return found.Condition > block.Unchecked }

// streamed returns the ranges of a set of records that may include blocks which were saved in vain.
func streamed(set Ranges) Ranges {
	return slices.DeleteFunc(slices.Clone(set), func(r Range) bool { return r.Len() < streamBatches*BlockSize })
}
