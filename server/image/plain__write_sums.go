package image

import (
	"errors"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
)

// checksum updates the checksums after a transfer that has ended with failure, and returns the write's
// result. This is the only place that does so. The changed blocks become uncertain after a failure,
// and lose their checksums if those are off.
func (op *writeOp) checksum(failure error, describe func(*cachedPage)) error {
	i, a := op.image, &op.access
	if !a.summed || op.untouched {
		return failure
	}
	if pinned := op.pages.Pages(); len(pinned) > 0 {
		for _, p := range pinned {
			op.record(p, failure, describe)
		}
		return failure
	}
	off, end := grid.Down(a.off), grid.Up(a.off+a.length)
	err := i.sums.each(off, end, op.sparse, func(p *cachedPage) error {
		var condemned []int64
		if failure == nil {
			condemned = p.condemnedIn(off, end)
		}
		if len(condemned) > 0 {
			if op.wait == waitForAll {
				return op.heal(p, condemned, describe)
			}
			failure = errMustWait
		}
		op.record(p, failure, describe)
		return nil
	})
	if err != nil { // the stale bits must never be cleared
		return i.disk.fail(errors.Join(failure, err))
	}
	return failure
}

// record is checksum for one page.
func (op *writeOp) record(p *cachedPage, failure error, describe func(*cachedPage)) {
	switch {
	case failure != nil:
		op.eachChanged(p.markUncertain)
	case !op.image.sums.on():
		op.eachChanged(p.markAbsent)
	default:
		// Recording whole blocks of data, as all other writes do, notes them where it must.
		if describe(p); op.wait == waitForAll && !op.sparse {
			p.noteData()
		}
	}
}

// heal is record for a page in which a successful write covers condemned blocks.
func (op *writeOp) heal(p *cachedPage, condemned []int64, describe func(*cachedPage)) error {
	// Without the sync, a power cut could leave the bad content under an uncertain checksum.
	op.image.index.noteWrite()
	if err := op.image.sync(); err != nil {
		return err
	}
	op.record(p, nil, describe)
	for _, at := range condemned {
		if len(p.condemnedIn(at, at+grid.Grain)) == 0 {
			op.healed = append(op.healed, at)
		}
	}
	return nil
}

// eachChanged calls mark with the ranges of blocks whose data the write changes.
func (op *writeOp) eachChanged(mark func(off, end int64)) {
	a := &op.access
	if a.only == nil {
		mark(grid.Down(a.off), grid.Up(a.off+a.length))
		return
	}
	for _, r := range *a.only {
		mark(r.Off, r.End)
	}
}

// describe sets the checksums that a request has given to the blocks of a page.
func (op *writeOp) describe(p *cachedPage) {
	w := op.io
	if from, to := grid.Up(w.Offset), grid.Down(w.Offset+w.Length); from < to && w.Op == block.OpWrite {
		p.record(w.Data[from-w.Offset:to-w.Offset], from)
	} else if from < to {
		p.setAll(from, to, entry{})
	}
	for _, e := range op.edges {
		if e.partial {
			p.setAll(e.off, e.off+grid.Grain, e.next)
		}
	}
}

// edge is the block at one end of a request.
type edge struct {
	off     int64
	partial bool  // the request changes only a part of it
	next    entry // its checksum afterwards, if it is partial
}

// mergeEdges finds the checksums that the request will give to the blocks that it covers in part.
func (op *writeOp) mergeEdges() (err error) {
	off, end := op.io.Offset, op.io.Offset+op.io.Length
	op.edges = [2]edge{
		{off: grid.Down(off), partial: off%grid.Grain != 0},
		{off: grid.Down(end), partial: end%grid.Grain != 0 && (grid.Down(end) > off || off%grid.Grain == 0)},
	}
	for n := 0; err == nil && n < len(op.edges); n++ {
		if e := &op.edges[n]; e.partial && op.image.sums.on() {
			e.next, err = op.merged(e.off)
		}
	}
	return err
}

// merged returns the entry that a block will have after the request has changed a part of it. ErrCorrupt: the
// rest of the block is bad.
func (op *writeOp) merged(off int64) (e entry, err error) {
	i, w := op.image, op.io
	buf := smallBuffer()
	defer freeSmall(buf)
	content := (*buf)[:grid.Grain]
	if err := i.readBlock(content, off); err != nil {
		return e, op.classify(err)
	}
	found, err := i.sums.conditionOf(content, off)
	if err != nil {
		return e, i.disk.failUnlessFull(err)
	}
	from, to := max(off, w.Offset), min(off+grid.Grain, w.Offset+w.Length)
	if part := content[from-off : to-off]; w.Op == block.OpWrite {
		copy(part, w.Data[from-w.Offset:])
	} else {
		clear(part)
	}
	switch found {
	case block.Good:
		return entry{sum: blockSum(content)}, nil
	case block.Plausible:
		return entry{blockSum(content), uncertain}, nil
	case block.Unchecked:
		return entry{state: absent}, nil
	case block.Suspect:
		return entry{state: interrupted}, nil
	case block.Uncovered:
		return entry{state: destroyed}, nil
	}
	return e, blockError(i.disk, off, found)
}
