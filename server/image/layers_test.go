package image

import (
	"cmp"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/vfs"
)

// This file gives the tests access to the layers of an image.

// source returns the content of a plain image.
func (i *Image) source() *sourceImage { return i.content.(*sourceImage) }

// snapshot returns the content of a logged snapshot, or nil.
func (i *Image) snapshot() *logged {
	l, _ := i.content.(*logged)
	return l
}

func (i *Image) pieces() *pieces { return i.source().upkeep.(*pieces) }

func (i *Image) backlog() *backlog { return &i.disk.place(i.id).backlog }

// dataAllocated returns the space that head.img takes.
func (i *Image) dataAllocated() (int64, error) {
	if l := i.snapshot(); l != nil {
		return l.allocated()
	}
	info, err := i.source().img.Stat()
	return info.Allocated, err
}

func (i *Image) strayRuns() []block.RunIndex { return i.disk.histories.strayRuns(i.handle) }

func (i *Image) saves() (running bool, waiting int) {
	_ = i.content.maintain(func(p *plain) error {
		running, waiting = p.Saves()
		return nil
	})
	return running, waiting
}

// indexFile opens the image's head.idx a second time.
func (i *Image) indexFile(t testing.TB) vfs.File {
	f := testkit.Must(i.disk.openFile(i.name, indexFile, 0))
	t.Cleanup(func() { _ = f.Close() })
	return f
}

// baseOf returns the image of a chain's base.
func baseOf(t testing.TB, h *history) (base *sourceImage) {
	testkit.Check(t, h.borrow(func(b chain.Base) error {
		base = baseImage(b)
		return nil
	}))
	return base
}

func dirtyPages(d *Disk) int {
	_, dirty, _ := d.cache.Occupancy()
	return dirty
}

// checkInvariants returns the first invariant that a layer of the image breaks.
func (i *Image) checkInvariants() error {
	return cmp.Or(i.index.CheckInvariants(), i.content.maintain(func(p *plain) error { return p.sums.CheckInvariants() }))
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
