package image

import (
	"bytes"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/base/faultpoint"
	fillmark "github.com/gabion-storage/gabion/internal/base/fill"
	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/vfs"
)

// fillRequest is a fill or an offer. Positions are relative to the start of its range.
type fillRequest struct {
	*block.Fill
	wanted func(at int64, p []byte) bool // reports whether p is the right content for a block
	write  bool                          // write the blocks that the disk does not have
}

// fill is the operation Image.Fill.
func (i *copier) fill(f *block.Fill, relatives []block.VolumeID) (written block.BlockSet, err error) {
	return newFill(i.disk, f).run(i.handle, i.content, relatives)
}

func newFill(d *device, f *block.Fill) fillRequest {
	zeros := d.buffers.zeros()[:block.FillBlock]
	return fillRequest{Fill: f, write: true, wanted: func(at int64, p []byte) bool {
		if f.Data == nil {
			return bytes.Equal(p, zeros)
		}
		return bytes.Equal(p, f.Data[at:at+block.FillBlock])
	}}
}

// offer is the operation Image.Offer.
func (i *copier) offer(f *block.Fill, seed uint64, sums []uint64, relatives []block.VolumeID) (missing block.BlockSet, err error) {
	if int64(len(sums))*block.FillBlock != f.Length {
		return missing, i.errorAt("fill", f.Offset, f.Length, fmt.Errorf("%w: %d checksums", block.ErrInvalid, len(sums)))
	}
	hash := summer{seed: seed}
	r := fillRequest{Fill: f, wanted: func(at int64, p []byte) bool { return hash.sum(p) == sums[at/block.FillBlock] }}
	return r.run(i.handle, i.content, relatives)
}

// run is an operation that checks the request, and has the image's content execute it.
func (r fillRequest) run(v *handle, content copyContent, relatives []block.VolumeID) (blocks block.BlockSet, err error) {
	if err := v.enter(); err != nil {
		return blocks, err
	}
	defer v.leave()
	v.entry.written.Add(r.Length)
	if err = r.check(v); err == nil {
		blocks, err = content.executeFill(r, relatives)
	}
	if err != nil {
		return block.BlockSet{}, v.errorAt("fill", r.Offset, r.Length, err)
	}
	return blocks, nil
}

func (r fillRequest) check(v *handle) error {
	if err := errors.Join(r.Validate(), v.checkRange("fill", r.Offset, r.Length)); err != nil {
		return err
	}
	if e, ok := v.index.absent(r.Offset, r.Length); !ok {
		return v.index.errNoRecord(e)
	}
	return nil
}

// filling is a request in progress on a plain image.
type filling struct {
	fillRequest
	shared *copyShared
	image  *sourceImage

	missing  block.BlockSet                     // blocks that do not have the right content yet
	occupied bool                               // the range had data before
	sums     [block.MaxFill / grid.Grain]uint32 // of the blocks that are not missing, or were written
	waited   time.Duration                      // for relatives to open
}

func (s *filling) execute(relatives []block.VolumeID) error {
	i := s.image
	if err := s.change(relatives); err != nil || i.baseChain() == nil {
		return err
	}
	err := i.baseChain().chain.Share(i.asBase(), grid.WholeBlocks(s.Offset, s.Length), s.sums[:])
	if err == nil && !i.disk.space.fitsBelow(0, fillmark.HighWater) { // the data is stored twice until then
		return i.freeDropped()
	}
	return i.disk.failOnIOError(err)
}

func (s *filling) change(relatives []block.VolumeID) error {
	i := s.image
	zeros := s.survey()
	if s.missing.Empty() && zeros.Empty() && !s.Dirty && s.summed() {
		return nil
	}
	if err := i.index.markBacklog(s.Offset, s.Length); err != nil {
		return err
	}
	// For dirty bits, pending clones and syncs, all that follows is one write to the whole range.
	a := writeOf(s.request(0, s.Length))
	if err := s.limitSaves(&a, zeros); err != nil {
		return err
	}
	return i.changeWith(a, s.onlyZeros(), func() error { return s.apply(zeros, relatives) }, s.recordSums)
}

// limitSaves makes a base save only the blocks that the fill changes, if it has room for them.
func (s *filling) limitSaves(a *access, zeros block.BlockSet) error {
	i := s.image
	if i.baseChain() == nil {
		return nil
	}
	misjudged, err := i.contradicted(grid.WholeBlocks(s.Offset, s.Length), func(off int64) uint32 { return s.sums[(off-s.Offset)/grid.Grain] })
	if err != nil {
		return err
	}
	missing := grid.RangesOf(s.missing, s.Offset)
	changed := misjudged.Without(grid.RangesOf(s.Skip, s.Offset)).Union(missing).Union(grid.RangesOf(zeros, s.Offset))
	if a.only = &changed; s.write {
		a.data = s.Data
	}
	err = i.disk.room(s.missing.Bytes())
	if err != nil && slices.ContainsFunc(missing, func(r grid.Range) bool { return i.mustSave(r.Off, r.Len()) }) {
		return err
	}
	return nil
}

// apply changes the data of a prepared fill.
func (s *filling) apply(zeros block.BlockSet, relatives []block.VolumeID) error {
	i := s.image
	if err := i.disk.fault.Hit(faultpoint.DiskWrite, i.name); err != nil {
		return i.disk.failUnlessFull(err)
	}
	if err := s.punch(zeros); err != nil {
		return err
	}
	if i.disk.reflink && len(relatives) > 0 && !s.missing.Empty() && s.mayShare() {
		defer s.shared.sharing.lock(i.id, relatives, s.Offset, s.Length)()
		if err := s.share(relatives); err != nil {
			return err
		}
	}
	if !s.write || s.missing.Empty() {
		return nil
	}
	return s.writeMissing()
}

// survey finds the blocks that must change. It returns those that must become zeros, and leaves the
// others in s.missing.
func (s *filling) survey() (zeros block.BlockSet) {
	i := s.image
	differing := s.Blocks()
	hole, _ := isHole(i.img, s.Offset, s.Length) // after an error, the comparison decides
	if s.occupied = !hole; s.occupied {
		differing = differing.Without(s.matching(differing))
	}
	zero := i.disk.buffers.zeros()[:block.FillBlock]
	for at := int64(0); at < s.Length; at += block.FillBlock {
		switch {
		case !differing.Has(at):
		case !s.wanted(at, zero):
			s.missing.Add(at)
		case s.occupied:
			zeros.Add(at)
		}
	}
	return zeros
}

// matching returns those of the given blocks that have the right content in the image.
func (s *filling) matching(among block.BlockSet) block.BlockSet {
	return s.content().in(s.image.img, among, s.noteSum)
}

func (s *filling) content() wantedContent { return wantedContent{s.image.disk, s.Offset, s.wanted} }

// request describes a write to [start, end), without its data.
func (s *filling) request(start, end int64) *block.IO {
	return &block.IO{Op: block.OpWrite, Sequence: s.Sequence, Offset: s.Offset + start, Length: end - start}
}

func (s *filling) punch(blocks block.BlockSet) error {
	erase := s.image.trim
	if s.image.preallocated.Load() {
		erase = s.image.zeroInPlace
	}
	for start, end := range blocks.Ranges() {
		if err := erase(s.Offset+start, end-start); err != nil {
			return s.image.disk.failUnlessFull(err)
		}
	}
	return nil
}

func (s *filling) writeMissing() error {
	i := s.image
	for start, end := range s.missing.Ranges() {
		w := s.request(start, end)
		if err := i.reserve(w); err != nil {
			return err
		}
		err := s.punchShared(w.Offset, w.Length)
		if err == nil {
			err = i.writeData(s.Data[start:end], w.Offset)
		}
		i.settle(w, err)
		if err != nil {
			return i.disk.failUnlessFull(err)
		}
		for at := start; at < end; at += grid.Grain {
			s.noteSum(at, s.Data[at:])
		}
	}
	vfs.StartWriteBack(i.img, s.Offset, s.Length)
	return nil
}

// punchShared punches out a range that is about to be written, if it may have shared blocks.
// XFS may otherwise reserve 128 KiB around each, and keep the excess for minutes.
func (s *filling) punchShared(off, length int64) error {
	i := s.image
	if !s.occupied || !i.disk.reflink {
		return nil
	}
	if exclusive, err := i.img.Mapped(off, length); err == nil && exclusive {
		return nil
	}
	return i.trim(off, length)
}

// mayShare reports whether a fill may take blocks from relatives. A preallocated image keeps its own
// blocks, but has none in a migrating extent.
func (s *filling) mayShare() bool {
	i := s.image
	return !i.preallocated.Load() || i.index.moving(i.index.geometry.Extent(s.Offset))
}
