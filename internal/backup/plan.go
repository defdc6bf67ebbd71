package backup

import (
	"fmt"
	"iter"

	"github.com/gabion-storage/gabion/internal/block"
)

// chunksIn returns the number of chunks that that many bytes touch.
func chunksIn(size int64) int64 { return (size + chunkSize - 1) / chunkSize }

// step is a range of chunks to read, or to record as zero.
type step struct {
	first, end int64
	zero       bool
}

// planner turns a source's changes into ascending steps that touch no chunk twice.
type planner struct {
	size int64
	// relative means that what the source leaves out equals the base. Otherwise it is zero.
	relative bool
	next     int64 // the first chunk that no step has passed
	do       func(step) error
	touch    func(Range) // receives each change before its steps; may be nil
}

func (p *planner) run(changes iter.Seq2[Change, error]) error {
	var end int64
	for change, err := range changes {
		if err != nil {
			return err
		}
		if change.Offset < end || change.Length < 0 {
			return fmt.Errorf("%w: the changed range of %d bytes at offset %d is out of order", block.ErrInvalid, change.Length, change.Offset)
		}
		start := change.Offset
		if start >= p.size {
			break
		}
		if end = start + min(change.Length, p.size-start); start == end {
			continue
		}
		if p.touch != nil {
			p.touch(Range{start, end - start})
		}
		if err := p.change(start, end, change.Zero); err != nil {
			return err
		}
	}
	if p.relative {
		return nil
	}
	return p.emit(step{0, chunksIn(p.size), true})
}

func (p *planner) change(start, end int64, zero bool) error {
	touched := step{first: start / chunkSize, end: chunksIn(end)}
	switch {
	case !p.relative && zero:
		return nil
	case !p.relative:
		return p.emit(step{0, touched.first, true}, touched)
	case !zero:
		return p.emit(touched)
	}
	covered := step{chunksIn(start), end / chunkSize, true}
	if end == p.size {
		covered.end = touched.end
	}
	return p.emit(step{touched.first, covered.first, false}, covered, touched)
}

// emit passes on the parts of the steps that lie ahead.
func (p *planner) emit(steps ...step) error {
	for _, s := range steps {
		if s.first = max(s.first, p.next); s.first >= s.end {
			continue
		}
		p.next = s.end
		if err := p.do(s); err != nil {
			return err
		}
	}
	return nil
}
