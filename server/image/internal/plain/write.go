package plain

import (
	"errors"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/faultpoint"
	"github.com/gabion-storage/gabion/server/image/internal/datafile"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/index"
	"github.com/gabion-storage/gabion/server/image/internal/sums"
	"github.com/gabion-storage/gabion/server/image/internal/volume"
)

// This file has the steps of every change to the data: admit, which includes the save for snapshots
// and clones, transfer, checksum and finish. Writes differ only in their transfer, and in what they
// may wait for. A posted write takes the same steps from its completions.

// writeOp is a change of the data on its way through the steps.
type writeOp struct {
	image  *Image
	io     *block.IO // nil if the caller brings its own transfer
	wait   block.Wait
	access index.Access

	pages     sums.Held // pinned in advance, if the write must not wait for them
	sparse    bool      // it leaves only zeros, so pages that describe only zeros stay as they are
	edges     [2]edge   // the blocks at both ends
	untouched bool      // the transfer has failed before it changed any data
	healed    []int64   // the condemned blocks that it has overwritten
	// healsLater means that the caller's checkpoint makes the end of those verdicts durable.
	healsLater bool
}

// write executes a write, a trim or a zeroing, and settles its credit if it is done. It is always
// done with WaitForAll. If it is not, the caller must repeat it with WaitForAll.
func (i *Image) write(w *block.IO, mode block.Wait) (done bool, err error) {
	return i.WriteWith(w, func() error {
		op := writeOp{image: i, io: w, wait: mode, access: index.WriteOf(w)}
		if mode == block.WaitForAll {
			if err := i.CheckWrite(w); err != nil {
				return err
			}
			if volume.Credit(w) == 0 && !i.Index.IsSaved(&op.access) {
				return i.snapshots.EraseInSteps(w)
			}
			op.sparse = !volume.HasData(w)
		}
		return op.run(op.transfer, op.describe)
	})
}

// ErasePart executes a part of a trim, within Execute. The released blocks become holes.
func (i *Image) ErasePart(w *block.IO, released grid.Ranges) error {
	op := writeOp{image: i, io: w, access: index.WriteOf(w), sparse: true}
	op.access.Released = released
	return op.run(op.transfer, op.describe)
}

// WriteDescribed executes a reserved write of whole blocks, whose checksums describe sets. It
// settles the credit. A checkpoint must follow.
func (i *Image) WriteDescribed(w *block.IO, describe func(*sums.Page)) error {
	op := writeOp{image: i, io: w, access: index.WriteOf(w), healsLater: true}
	err := op.run(func() error { return op.apply(datafile.Edges{}) }, describe)
	i.Settle(w, err)
	return err
}

// ChangeWith takes an access through the steps with the caller's transfer, which handles its own
// errors and credit. describe sets the new checksums in a page. It is not called for the pages that
// describe only zeros if sparse is set.
func (i *Image) ChangeWith(a index.Access, sparse bool, transfer func() error, describe func(*sums.Page)) error {
	op := writeOp{image: i, access: a, sparse: sparse}
	return op.run(transfer, describe)
}

func (op *writeOp) run(transfer func() error, describe func(*sums.Page)) error {
	if err := op.admit(); err != nil {
		return err
	}
	return op.finish(op.checksum(transfer(), describe))
}

// admit makes the dirty bits durable, has the old content saved, and registers the write as in
// flight. A write that must not wait is admitted only if none of that is left to do. After a
// success, finish must follow.
func (op *writeOp) admit() error {
	switch i := op.image; {
	case op.wait == block.WaitForAll:
		return i.Index.Admit(&op.access)
	case i.Disk.Direct, op.begin() != index.Ready: // a direct disk has no page cache
		return volume.ErrMustWait
	case !op.pin() || op.condemned():
		return op.finish(volume.ErrMustWait)
	}
	return nil
}

// begin registers an OpWrite that needs no sync before or after it, and no search for holes. Unless
// it returns Ready, it had no effect.
func (op *writeOp) begin() index.Readiness {
	i, w := op.image, op.io
	if !volume.HasData(w) || i.FaultArmed(faultpoint.DiskWrite) || i.CheckWrite(w) != nil || i.upkeep.Due(w) {
		return index.Unsuited
	}
	state, _ := i.Index.Begin(&op.access)
	if state == index.Ready && !i.Sums.CanHold(w.Offset, w.Length) { // only now, because KeepSums changes the answer
		i.Index.Finish(&op.access)
		return index.Unsuited
	}
	return state
}

// pin reports whether the write has the pages that it needs, without a system call.
func (op *writeOp) pin() bool {
	a := &op.access
	return !a.Summed || op.image.Sums.HoldFrom(sums.FromMemory, &op.pages, a.Off, a.Length)
}

// condemned reports whether the pinned pages have a verdict on a block of the write. Ending it
// needs syncs.
func (op *writeOp) condemned() bool {
	return op.pages.AnyCondemned(op.access.Off, op.access.Off+op.access.Length)
}

// transfer changes the data of a request.
func (op *writeOp) transfer() error {
	i, w := op.image, op.io
	if op.wait == block.WaitForMemory {
		return op.classify(i.Data.WriteData(w.Data, w.Offset))
	}
	i.upkeep.BeforeTransfer(w)
	if w.Op == block.OpWrite && op.access.Summed {
		i.Sums.Prefetch(w.Offset, w.Length)
	}
	buf := device.SmallBuffer()
	defer device.FreeSmall(buf)
	read, err := op.mergeEdges(*buf)
	if err != nil {
		op.untouched = true
		return err
	}
	return op.apply(read)
}

// apply is the blocking transfer.
func (op *writeOp) apply(read datafile.Edges) error {
	i := op.image
	err := i.Fault(faultpoint.DiskWrite)
	if err == nil {
		err = i.execute(op.io, read, op.access.Released)
	}
	return op.classify(err)
}

func (i *Image) execute(w *block.IO, read datafile.Edges, released grid.Ranges) error {
	switch {
	case volume.HasData(w):
		return i.Data.WriteOver(read, w.Data, w.Offset)
	case w.Op == block.OpWrite:
		return i.Data.ZeroAllocated(w.Offset, w.Length)
	case volume.Credit(w) == 0 || i.Preallocated.Load() && i.OverwritesInPlace(w):
		return i.erase(grid.Range{Off: w.Offset, End: w.Offset + w.Length}, released)
	}
	defer i.Entry.Examine(grid.WholeBlocks(w.Offset, w.Length))
	err := i.Data.InSteps(w.Offset, w.Length, i.Data.Raw.ZeroRange)
	if errors.Is(err, block.ErrUnsupported) {
		return i.Data.WriteZeros(w.Offset, w.Length)
	}
	return err
}

// classify decides what the failure of a request's transfer means. A partial write to an unreadable
// block does not end the instance, because it says nothing about the rest of the disk.
func (op *writeOp) classify(err error) error {
	i, w := op.image, op.io
	if err == nil {
		return nil
	}
	if errors.Is(err, block.ErrIO) { // the kernel's own read-modify-write may have failed to read
		if unread := i.Data.ReadEdges(w.Offset, w.Offset+w.Length); errors.Is(unread, block.ErrCorrupt) {
			err = unread
		}
	}
	if errors.Is(err, block.ErrCorrupt) {
		i.Disk.NoteReadError(err)
		return err
	}
	return i.Disk.FailUnlessFull(err)
}

// finish ends an admitted write, and returns its result.
func (op *writeOp) finish(err error) error {
	op.pages.Release()
	op.image.Index.Finish(&op.access)
	if err != nil || op.healsLater {
		return err
	}
	return op.image.persistHealed(op.healed)
}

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
