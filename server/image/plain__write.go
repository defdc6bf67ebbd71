package image

import (
	"cmp"
	"errors"
	"io"

	"github.com/gabion-storage/gabion/internal/base/faultpoint"
	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/vfs"
)

// This file has the steps of every change to the data: admit, which includes the save for snapshots and
// clones, transfer, checksum and finish. Writes differ only in their transfer, and in what they may
// wait for. A posted write takes the same steps from its completions.

// writeOp is a change of the data on its way through the steps.
type writeOp struct {
	image  *plain
	io     *block.IO // nil if the caller brings its own transfer
	wait   wait
	access access

	pages     held    // pinned in advance, if the write must not wait for them
	sparse    bool    // it leaves only zeros, so pages that describe only zeros stay as they are
	edges     [2]edge // the blocks at both ends
	untouched bool    // the transfer has failed before it changed any data
	healed    []int64 // the condemned blocks that it has overwritten
	// healsLater means that the caller's checkpoint makes the end of those verdicts durable.
	healsLater bool
}

// write executes a write, a trim or a zeroing, and settles its credit if it is done. It is always done
// with waitForAll. Otherwise the caller may have to repeat it so.
func (i *plain) write(w *block.IO, mode wait) (done bool, err error) {
	return i.writeWith(w, func() error {
		op := writeOp{image: i, io: w, wait: mode, access: writeOf(w)}
		if mode == waitForAll {
			if err := i.checkWrite(w); err != nil {
				return err
			}
			if credit(w) == 0 && !i.index.isSaved(&op.access) {
				return i.snapshots.eraseInSteps(w)
			}
			op.sparse = !hasData(w)
		}
		return op.run(op.transfer, op.describe)
	})
}

// erasePart executes a part of a trim, within write. The released blocks become holes.
func (i *plain) erasePart(w *block.IO, released grid.Ranges) error {
	op := writeOp{image: i, io: w, access: writeOf(w), sparse: true}
	op.access.released = released
	return op.run(op.transfer, op.describe)
}

// writeDescribed executes a reserved write of whole blocks, whose checksums describe sets. It settles the
// credit. A checkpoint must follow.
func (i *plain) writeDescribed(w *block.IO, describe func(*cachedPage)) error {
	op := writeOp{image: i, io: w, access: writeOf(w), healsLater: true}
	err := op.run(op.apply, describe)
	i.settle(w, err)
	return err
}

// changeWith takes an access through the steps with the caller's transfer, which handles its own errors
// and credit. describe sets the new checksums in a page. It is not called for the pages that describe
// only zeros if sparse is set.
func (i *plain) changeWith(a access, sparse bool, transfer func() error, describe func(*cachedPage)) error {
	op := writeOp{image: i, access: a, sparse: sparse}
	return op.run(transfer, describe)
}

func (op *writeOp) run(transfer func() error, describe func(*cachedPage)) error {
	if err := op.admit(); err != nil {
		return err
	}
	return op.finish(op.checksum(transfer(), describe))
}

// admit makes the dirty bits durable, has the old content saved, and registers the write as in flight.
// A write that may not wait for that needs to find it done. After a success, finish must follow.
func (op *writeOp) admit() error {
	if op.wait == waitForAll {
		return op.image.index.admit(&op.access)
	}
	if op.wait == waitForNothing && op.image.noTry.Load() || op.wait == waitForMemory && op.image.disk.direct || op.begin() != ready {
		return errMustWait
	}
	if !op.pin() || op.condemned() {
		return op.finish(errMustWait)
	}
	return nil
}

// begin registers an OpWrite that needs no sync before or after it, and no search for holes. Unless it
// returns ready, it had no effect.
func (op *writeOp) begin() readiness {
	i, w := op.image, op.io
	if !hasData(w) || i.disk.fault.Armed(faultpoint.DiskWrite, i.name) || i.checkWrite(w) != nil || i.upkeep.due(w) {
		return unsuited
	}
	state, _ := i.index.begin(&op.access)
	if state == ready && !i.sums.canHold(w.Offset, w.Length) { // only now, because keepSums changes the answer
		i.index.finish(&op.access)
		return unsuited
	}
	return state
}

// pin reports whether the write has the pages that it needs, without a system call.
func (op *writeOp) pin() bool {
	a := &op.access
	return !a.summed || op.image.sums.holdFrom(fromMemory, &op.pages, a.off, a.length)
}

// condemned reports whether the pinned pages have a verdict on a block of the write. Ending it needs
// syncs.
func (op *writeOp) condemned() bool {
	return op.pages.anyCondemned(op.access.off, op.access.off+op.access.length)
}

// transfer changes the data of a request.
func (op *writeOp) transfer() error {
	i, w := op.image, op.io
	switch op.wait {
	case waitForNothing:
		return op.classify(op.tryTransfer())
	case waitForMemory:
		return op.classify(i.writeData(w.Data, w.Offset))
	}
	i.upkeep.beforeTransfer(w)
	if w.Op == block.OpWrite && op.access.summed {
		i.sums.prefetch(w.Offset, w.Length)
	}
	if err := op.mergeEdges(); err != nil {
		op.untouched = true
		return err
	}
	return op.apply()
}

// tryTransfer writes without blocking. A partial write is harmless: the caller repeats all of it under
// the same range lock.
func (op *writeOp) tryTransfer() error {
	i, w := op.image, op.io
	n, err := i.img.TryWriteAt(w.Data, w.Offset)
	if err == nil && n == len(w.Data) {
		return nil
	}
	unsupported := errors.Is(err, block.ErrUnsupported)
	op.untouched = n == 0 && (unsupported || errors.Is(err, vfs.ErrWouldBlock))
	i.noTry.Store(unsupported)
	return cmp.Or(err, io.ErrShortWrite)
}

// apply is the blocking transfer.
func (op *writeOp) apply() error {
	i := op.image
	err := i.disk.fault.Hit(faultpoint.DiskWrite, i.name)
	if err == nil {
		err = i.execute(op.io, op.access.released)
	}
	return op.classify(err)
}

func (i *plain) execute(w *block.IO, released grid.Ranges) error {
	switch {
	case hasData(w):
		return i.writeData(w.Data, w.Offset)
	case w.Op == block.OpWrite:
		return i.zeroAllocated(w.Offset, w.Length)
	case credit(w) == 0 || i.preallocated.Load() && i.overwritesInPlace(w):
		return i.erase(grid.Range{Off: w.Offset, End: w.Offset + w.Length}, released)
	}
	defer i.entry.watcher.examine(grid.WholeBlocks(w.Offset, w.Length))
	err := i.inSteps(w.Offset, w.Length, i.img.ZeroRange)
	if errors.Is(err, block.ErrUnsupported) {
		return i.writeZeros(w.Offset, w.Length)
	}
	return err
}

// classify decides what the failure of a request's transfer means. This is the only place that does so.
// A partial write to an unreadable block does not end the instance, because it says nothing about the
// rest of the disk.
func (op *writeOp) classify(err error) error {
	i, w := op.image, op.io
	switch {
	case err == nil:
		return nil
	case op.wait == waitForNothing: // the repetition finds the cause
		return errMustWait
	}
	if errors.Is(err, block.ErrIO) { // the kernel's own read-modify-write may have failed to read
		if unread := i.readEdges(w.Offset, w.Offset+w.Length); errors.Is(unread, block.ErrCorrupt) {
			err = unread
		}
	}
	if errors.Is(err, block.ErrCorrupt) {
		i.disk.noteReadError(err)
		return err
	}
	return i.disk.failUnlessFull(err)
}

// finish ends an admitted write, and returns its result.
func (op *writeOp) finish(err error) error {
	op.pages.release()
	op.image.index.finish(&op.access)
	if err != nil || op.healsLater {
		return err
	}
	return op.image.persistHealed(op.healed)
}
