package plain

import (
	"errors"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/datafile"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/sums"
	"github.com/gabion-storage/gabion/server/image/internal/volume"
)

// checksum updates the checksums after a transfer that has ended with failure, and returns the
// write's result. This is the only place that does so. The changed blocks become uncertain after a
// failure, and lose their checksums if those are off.
func (op *writeOp) checksum(failure error, describe func(*sums.Page)) error {
	i, a := op.image, &op.access
	if !a.Summed || op.untouched {
		return failure
	}
	if pinned := op.pages.Pages(); len(pinned) > 0 {
		for _, p := range pinned {
			op.record(p, failure, describe)
		}
		return failure
	}
	off, end := grid.Down(a.Off), grid.Up(a.Off+a.Length)
	err := i.Sums.Each(off, end, op.sparse, func(p *sums.Page) error {
		var condemned []int64
		if failure == nil {
			condemned = p.CondemnedIn(off, end)
		}
		if len(condemned) > 0 {
			if op.wait == block.WaitForAll {
				return op.heal(p, condemned, describe)
			}
			failure = volume.ErrMustWait
		}
		op.record(p, failure, describe)
		return nil
	})
	if err != nil { // the stale bits must never be cleared
		return i.Disk.Fail(errors.Join(failure, err))
	}
	return failure
}

// record is checksum for one page.
func (op *writeOp) record(p *sums.Page, failure error, describe func(*sums.Page)) {
	switch {
	case failure != nil:
		op.eachChanged(p.MarkUncertain)
	case !op.image.Sums.On():
		op.eachChanged(p.MarkAbsent)
	default:
		// The other writes cover whole blocks, for which Page.Record has the same effect.
		if describe(p); op.wait == block.WaitForAll && !op.sparse {
			p.NoteData()
		}
	}
}

// heal is record for a page in which a successful write covers condemned blocks.
func (op *writeOp) heal(p *sums.Page, condemned []int64, describe func(*sums.Page)) error {
	// Without the sync, a power cut could leave the bad content under an uncertain checksum.
	op.image.WriteCount.NoteWrite()
	if err := op.image.Sync(); err != nil {
		return err
	}
	op.record(p, nil, describe)
	for _, at := range condemned {
		if len(p.CondemnedIn(at, at+grid.Grain)) == 0 {
			op.healed = append(op.healed, at)
		}
	}
	return nil
}

// eachChanged calls mark with the ranges of blocks whose data the write changes.
func (op *writeOp) eachChanged(mark func(off, end int64)) {
	a := &op.access
	if a.Only == nil {
		mark(grid.Down(a.Off), grid.Up(a.Off+a.Length))
		return
	}
	for _, r := range *a.Only {
		mark(r.Off, r.End)
	}
}

// describe sets the checksums that a request has given to the blocks of a page.
func (op *writeOp) describe(p *sums.Page) {
	w := op.io
	if from, to := grid.Up(w.Offset), grid.Down(w.Offset+w.Length); from < to && w.Op == block.OpWrite {
		p.Record(w.Data[from-w.Offset:to-w.Offset], from)
	} else if from < to {
		p.SetAll(from, to, sums.Entry{})
	}
	for _, e := range op.edges {
		if e.partial {
			p.SetAll(e.off, e.off+grid.Grain, e.next)
		}
	}
}

// edge is the block at one end of a request.
type edge struct {
	off     int64
	partial bool       // the request changes only a part of it
	next    sums.Entry // its checksum afterwards, if it is partial
}

// mergeEdges finds the checksums that the request will give to the blocks that it covers in part. It
// reads those blocks into buf.
func (op *writeOp) mergeEdges(buf []byte) (read datafile.Edges, err error) {
	off, end := op.io.Offset, op.io.Offset+op.io.Length
	op.edges = [2]edge{
		{off: grid.Down(off), partial: off%grid.Grain != 0},
		{off: grid.Down(end), partial: end%grid.Grain != 0 && (grid.Down(end) > off || off%grid.Grain == 0)},
	}
	for n := 0; err == nil && n < len(op.edges); n++ {
		if e := &op.edges[n]; e.partial && op.image.Sums.On() {
			read[n].Off, read[n].Data = e.off, buf[n*grid.Grain:][:grid.Grain]
			e.next, err = op.merged(read[n].Data, e.off)
		}
	}
	return read, err
}

// merged returns the content and the entry that a block will have after the request has changed a part of it.
// ErrCorrupt: the rest of the block is bad.
func (op *writeOp) merged(content []byte, off int64) (e sums.Entry, err error) {
	i, w := op.image, op.io
	if err := i.Data.ReadBlock(content, off); err != nil {
		return e, op.classify(err)
	}
	found, err := i.Sums.ConditionOf(content, off)
	if err != nil {
		return e, i.Disk.FailUnlessFull(err)
	}
	from, to := max(off, w.Offset), min(off+grid.Grain, w.Offset+w.Length)
	if part := content[from-off : to-off]; w.Op == block.OpWrite {
		copy(part, w.Data[from-w.Offset:])
	} else {
		clear(part)
	}
	if found.Bad() {
		return e, sums.BlockError(i.Disk, off, found)
	}
	return sums.EntryOf(block.Inspected{Condition: found, Sum: sums.BlockSum(content)}), nil
}
