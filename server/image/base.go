package image

import (
	"errors"
	"time"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/vfs"
)

// base implements chain.Base. It uses the stored checksums whatever the image's mode, which is off
// until a seal.
type base struct {
	image *Image
	file  vfs.File // head.img
}

func (i *Image) asBase() base { return base{i, i.img} }

// noteReflink records that another image may share blocks of the base.
func (h *history) noteReflink() { h.disk.place(h.id.source).reflinks.Add(1) }

func (b base) Read(parts []chain.Blocks) error {
	if len(parts) == 0 {
		return nil
	}
	i := b.image
	for _, part := range parts {
		i.sums.prefetch(part.Off, int64(len(part.Data)))
	}
	if err := chain.ReadFile(chainDevice{i.disk.device}, b.file, parts); err != nil {
		return err
	}
	for _, part := range parts {
		for r := range part.Range().Split(i.index.geometry.ExtentSize) {
			if err := b.classify(part.Part(r)); err != nil {
				return err
			}
		}
	}
	return nil
}

// classify completes the descriptions of blocks within one extent. It counts no corrupt block, because
// a concurrent write looks the same.
func (b base) classify(part chain.Blocks) error {
	x, r := b.image.index, part.Range()
	if !x.holds(x.geometry.Extent(r.Off)) {
		part.Clear(block.Unreadable)
		return nil
	}
	if !x.mayHaveSums() {
		return nil
	}
	return b.compareSums(part)
}

// compareSums is classify for blocks that the file is known to have.
func (b base) compareSums(part chain.Blocks) error {
	r := part.Range()
	return b.image.sums.each(r.Off, r.End, false, func(p *cachedPage) error {
		p.entries(r.Off, r.End, func(at int64, e entry) {
			_, found := part.At(at)
			e.describe(found)
		})
		return nil
	})
}

func (b base) Probe(r grid.Range) (chain.Kind, int64, error) {
	i, e := b.image, b.image.index.geometry.Extent(r.Off)
	if r = r.Clip(i.index.rangeOf(e)); !i.index.holds(e) {
		return chain.Lost, r.End, nil
	}
	next, hole, err := i.piece(r.Off, r.End)
	if err != nil {
		return 0, 0, i.readFailed(r.Off, r.Len(), err)
	}
	if hole = hole && grid.Down(next) > r.Off; hole && i.index.mayHaveSums() {
		next, hole, err = i.sums.storedHoleEnd(r.Off, grid.Down(next), mayBeHole)
	}
	if hole {
		return chain.Zeros, grid.Down(next), err
	}
	return chain.Inherited, grid.Up(next), err
}

// Drain refuses everything during a revert, which may cut off blocks that it has already saved.
func (b base) Drain(r grid.Range) bool { return !b.image.reverting() && b.drain(r) }

// drain refuses an extent that was never written, because that is deallocated without being kept.
func (b base) drain(r grid.Range) bool {
	x := b.image.index
	e := x.geometry.Extent(r.Off)
	if !x.present(e) {
		return false
	}
	usable, err := x.extentsWhere([]block.ExtentIndex{e}, func(r slot) bool { return x.present(e) && r.flags&written != 0 })
	x.waitIdle(usable)
	return err == nil && len(usable) > 0
}

func (b base) Vouch(verdicts []block.Verdict) (bool, error) {
	i := b.image
	i.mode.Lock()
	defer i.mode.Unlock()
	if !i.Sealed() && !i.index.mayHaveSums() { // a header write would make it count as sealed
		return false, nil
	}
	if err := i.index.keepSums(); err != nil {
		return false, err
	}
	_, err := i.amend(verdicts)
	if errors.Is(err, block.ErrPrecondition) { // the extent is only kept
		return false, nil
	}
	return true, err
}

func (b base) Sync() error {
	if err := b.image.storeLink(); err != nil {
		return err
	}
	return b.image.syncWithSums()
}

// chainDevice implements chain.Device.
type chainDevice struct{ disk *device }

func (v chainDevice) Sync(sync func() error) error {
	d := v.disk
	if err := d.Err(); err != nil {
		return err
	}
	d.recordSyncs.Add(1)
	if err := d.queue.runIndex(sync); err != nil {
		return d.fail(err)
	}
	return d.Err()
}

func (v chainDevice) WriteFailed(err error) error { return v.disk.failUnlessFull(postponed(err)) }

func (v chainDevice) ReadFailed(err error) error {
	v.disk.noteReadError(err)
	return v.disk.probeDevice(vfs.AlignedBuffer(grid.Grain))
}

func (v chainDevice) Room(bytes int64) error { return v.disk.room(bytes) }

func (v chainDevice) Available() int64 { return v.disk.available() }

func (v chainDevice) Free() int64 { return v.disk.free() }

func (v chainDevice) Advanced(began time.Time) { v.disk.queue.advanced(began) }
