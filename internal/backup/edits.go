package backup

import (
	"bytes"
	"context"
)

// edits turn the old content of a chunk, or of some of its blocks, into the new one.
type edits struct {
	offset   int64
	old, new []byte // of equal length
	lost     Ranges // unreadable in the mirror

	writes, zeros Ranges
	written       int64 // the bytes in writes
	replaced      int64 // the bytes of non-zero blocks that change
}

func isZero(data []byte) bool { return len(trimZeros(data)) == 0 }

// find lists the blocks that differ. A run of 64 KiB units of zeros is zeroed as a whole, so that it
// becomes a hole.
func (e *edits) find() {
	for start := 0; start < len(e.new); {
		end := start
		for end < len(e.new) && isZero(e.new[end:min(end+holeSize, len(e.new))]) {
			end = min(end+holeSize, len(e.new))
		}
		hole := Range{e.offset + int64(start), int64(end - start)}
		if hole.Length == 0 {
			end = min(start+holeSize, len(e.new))
		}
		for ; start < end; start += blockSize {
			e.compare(start, min(start+blockSize, end), hole)
		}
	}
}

// compare adds the edit of one block, which lies in hole unless that is empty.
func (e *edits) compare(start, end int, hole Range) {
	r := Range{e.offset + int64(start), int64(end - start)}
	lost := e.lost.overlaps(r)
	if !lost && bytes.Equal(e.old[start:end], e.new[start:end]) {
		return
	}
	if lost || !isZero(e.old[start:end]) {
		e.replaced += r.Length
	}
	if hole.Length > 0 {
		e.zeros.Add(hole)
		return
	}
	e.writes.Add(r)
	e.written += r.Length
}

// space returns what the edits take on a disk while a snapshot keeps the old content.
func (e *edits) space(preallocated bool) int64 {
	if preallocated {
		return e.replaced
	}
	return e.written
}

func (e *edits) apply(ctx context.Context, m Mirror) error {
	for _, r := range e.zeros {
		if err := m.Zero(ctx, r); err != nil {
			return err
		}
	}
	for _, r := range e.writes {
		if err := m.WriteAt(ctx, e.new[r.Offset-e.offset:][:r.Length], r.Offset); err != nil {
			return err
		}
	}
	return nil
}
