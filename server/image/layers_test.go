package image

import (
	"cmp"
	"context"
	"errors"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/index"
	"github.com/gabion-storage/gabion/server/image/internal/plain"
	"github.com/gabion-storage/gabion/server/image/internal/snapshot"
	"github.com/gabion-storage/gabion/server/image/internal/sums"
	"github.com/gabion-storage/gabion/server/internal/usage"
	"github.com/gabion-storage/gabion/server/vfs"
)

// This file gives the tests access to the layers of an image.

// source returns the content of a plain image.
func (i *Image) source() *snapshot.SourceImage { return i.content.(*snapshot.SourceImage) }

// snapshot returns the content of a logged snapshot, or nil.
func (i *Image) snapshot() *snapshot.Logged {
	l, _ := i.content.(*snapshot.Logged)
	return l
}

// dataAllocated returns the space that head.img takes.
func (i *Image) dataAllocated() (int64, error) {
	if l := i.snapshot(); l != nil {
		return l.Layer.Allocated()
	}
	info, err := i.source().Data.Raw.Stat()
	return info.Allocated, err
}

func (i *Image) strayGroups() []block.GroupIndex { return i.disk.histories.StrayExtentGroups(i.handle) }

// indexFile opens the image's head.idx a second time.
func (i *Image) indexFile(t testing.TB) vfs.File {
	f := testkit.Must(i.disk.device.OpenFile(i.handle.Name, index.FileName, 0))
	t.Cleanup(func() { _ = f.Close() })
	return f
}

// baseOf returns the image of a chain's base.
func baseOf(t testing.TB, h *snapshot.History) (base *snapshot.SourceImage) {
	testkit.Check(t, h.Borrow(func(b chain.Base) error {
		base = snapshot.BaseImage(b)
		return nil
	}))
	return base
}

// unstoredPages counts the pages of checksums that have changed, and that head.sum has never had.
func (i *Image) unstoredPages() (count int) {
	s := i.source().Sums
	for n := range s.Layout.Page(i.Size()-1) + 1 {
		if !s.Unchanged(n) && i.handle.Coverage.Origin(n) == (index.Origin{}) {
			count++
		}
	}
	return count
}

// holdsPages reports whether any page of checksums stays pinned. It empties the image's part of the
// cache, which waits for such pages.
func (i *Image) holdsPages() bool {
	return !device.CallWithin(time.Minute, i.source().Sums.DiscardAll, func() {})
}

// checkInvariants returns the first invariant that a layer of the image breaks.
func (i *Image) checkInvariants() error {
	return cmp.Or(i.handle.Index.CheckInvariants(), i.content.Maintain(func(p *plain.Image) error { return p.Sums.CheckInvariants() }))
}

// checkInvariants checks all open images.
func (d *Disk) checkInvariants() error {
	for _, i := range d.OpenImages() {
		if err := i.checkInvariants(); err != nil {
			return err
		}
	}
	return nil
}

// These name the wait modes of Execute.

func (i *Image) Write(w *block.IO) error {
	_, err := i.Execute(block.Transfer{IO: w})
	return err
}

func (i *Image) readCached(p []byte, off int64) (bool, error) {
	return i.cached(&block.IO{Op: block.OpRead, Offset: off, Length: int64(len(p)), Data: p})
}

func (i *Image) cached(w *block.IO) (bool, error) {
	return i.Execute(block.Transfer{IO: w, Wait: block.WaitForMemory})
}

func (i *Image) post(w *block.IO, c block.Completion) bool {
	accepted, _ := i.Execute(block.Transfer{IO: w, Wait: block.WaitForNothing, Done: c})
	return accepted
}

func (i *Image) postCommit(w *block.IO, c block.Completion) bool {
	accepted, _ := i.Execute(block.Transfer{IO: w, Wait: block.WaitForNothing, Done: c, Commit: true})
	return accepted
}

// storedRecord returns an extent's record as head.idx has it.
func (i *Image) storedRecord(t testing.TB, e block.ExtentIndex) (s index.Slot) {
	testkit.Check(t, index.Peek(i.disk.device, i.ID(), func(r *index.Reader) { s = r.Record(e) }))
	return s
}

// marked lists the regions of the bits that selected returns for each record in memory, spare or not.
func (i *Image) marked(selected func(index.Slot) uint64) (list []block.DirtyExtent) {
	x := i.handle.Index
	for e := range block.GroupIndex(x.Geometry.ExtentGroups(i.Size())).First() {
		if !x.Present(e) {
			continue
		}
		if regions := selected(x.InMemory(e)); regions != 0 {
			list = append(list, block.DirtyExtent{Extent: e, Regions: regions})
		}
	}
	return list
}

// blocksDirtyBits reports whether a writer would have to wait long to set dirty bits.
func (i *Image) blocksDirtyBits() bool {
	return !device.CallWithin(10*time.Second, func() { i.handle.Headers.Current() }, func() {})
}

// allocated returns the space that some of the image's own files take. A missing file takes none.
func (i *Image) allocated(files ...string) (bytes int64, err error) {
	err = i.disk.device.InDir(i.handle.Name, func(dir vfs.Dir) error {
		for _, name := range files {
			info, err := dir.Stat(name)
			if err != nil && !errors.Is(err, block.ErrNotFound) {
				return err
			}
			bytes += info.Allocated
		}
		return nil
	})
	return bytes, err
}

// allAllocated returns the space that the image takes.
func (i *Image) allAllocated() (int64, error) {
	data, err := i.dataAllocated()
	rest, failure := i.allocated(sums.FileName, index.FileName)
	return data + rest, errors.Join(err, failure)
}

// used returns the bytes of each volume's image, including shared ones. It omits inaccessible images.
func (d *Disk) used() map[block.VolumeID]int64 {
	used := map[block.VolumeID]int64{}
	for _, id := range d.Images() {
		if info, err := d.StatImage(id); err == nil { // otherwise it is logged, deleted or damaged
			used[id] = info.Allocated
		}
	}
	for _, c := range d.ChainUsage() {
		sizes := map[usage.LayerID]int64{}
		for _, l := range c.Layers {
			sizes[l.ID] = 0
		}
		var err error
		for off := int64(0); err == nil && off < usage.End; {
			off, err = c.AddSizes(sizes, off)
		}
		for _, l := range c.Layers {
			if err == nil && !l.Proxy {
				used[l.Owner] = max(used[l.Owner], sizes[l.ID])
			}
		}
	}
	return used
}

// stale lists, in order, the regions whose checksums a crash would make uncertain now.
func (i *Image) stale() []block.DirtyExtent {
	return i.marked(func(s index.Slot) uint64 { return s.Stale & s.Behind })
}

// ballast returns the part of the reserve that the disk counts as held by its ballast.
func (d *Disk) ballast() int64 { return d.device.Space.Free() - d.device.Free() }

// FinishClone completes the latest attempt to clone the image into a volume.
func (i *Image) FinishClone(ctx context.Context, volume block.VolumeID) error {
	return i.Finish(volume)(ctx)
}
