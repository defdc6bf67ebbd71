package upkeep

import (
	"errors"
	"fmt"

	"github.com/gabion-storage/gabion/internal/block"
	fillmark "github.com/gabion-storage/gabion/internal/fill"
	"github.com/gabion-storage/gabion/server/image/internal/datafile"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/plain"
	"github.com/gabion-storage/gabion/server/vfs"
)

const (
	// minGain is the factor by which a move must reduce the fragments, so that moves come to an
	// end.
	minGain = 4
	// moveAttempts is how often a move copies data that keeps changing.
	moveAttempts = 3
	// readAheadSize is how much the kernel reads for one StartRead with its default settings, in
	// bytes.
	readAheadSize = 128 << 10
)

var (
	// errImmovable marks a failure that says nothing about other stretches.
	errImmovable = errors.New("cannot move the data")

	errNoRoomToMove = fmt.Errorf("%w: the disk has too little contiguous free space", block.ErrNoSpace)
)

// stretch is a range of written and unshared data.
type stretch struct {
	off, end  int64
	fragments int
}

func (r stretch) length() int64 { return r.end - r.off }

func stretchesOf(list []vfs.Fragment) (all []stretch) {
	for _, f := range list {
		switch last := len(all) - 1; {
		case f.Shared, f.Unwritten:
		case last >= 0 && all[last].end == f.Offset:
			all[last].end = f.End
			all[last].fragments++
		default:
			all = append(all, stretch{off: f.Offset, end: f.End, fragments: 1})
		}
	}
	return all
}

// stretchMove gives a stretch new blocks; see "Defragmenting" in FRAGMENTS.md.
type stretchMove struct {
	image   *plain.Image
	cached  vfs.File // head.img through the page cache, in which the kernel compares
	scratch vfs.File
	pending []stretch // the parts that need a new copy
	moved   int64     // bytes
}

// makeContiguous moves a stretch of at most one piece, and returns the bytes that it has moved.
func makeContiguous(d *device.Device, withImage ImageAccess, r stretch) (moved int64, err error) {
	m := stretchMove{pending: []stretch{r}}
	defer func() { device.CloseAll(m.scratch, m.cached) }()
	if m.scratch, err = d.OpenScratch(); err != nil {
		return 0, err
	}
	err = withImage(fmt.Sprintf("%d bytes at %d", r.length(), r.off), func(i *plain.Image) (err error) {
		m.image = i
		if err := m.allocate(r); err != nil {
			return err
		}
		if m.cached, err = d.OpenFile(m.image.Name, datafile.FileName, vfs.ReadOnly); err != nil {
			return err
		}
		if d.Direct {
			defer func() { _ = m.cached.Evict() }() // the pages only take memory
		}
		return m.run()
	})
	return m.moved, err
}

// allocate finds the new blocks, so that a move without gain transfers no data.
func (m *stretchMove) allocate(r stretch) error {
	space := &m.image.Disk.Space
	if !space.TakeBelow(r.length(), fillmark.Limit) {
		return errNoRoomToMove
	}
	defer space.Give(r.length(), true)
	if err := errors.Join(m.scratch.Truncate(r.end), m.scratch.ZeroRange(r.off, r.length())); err != nil {
		return err
	}
	list, err := datafile.FragmentsUpTo(r.fragments, m.scratch, r.off, r.end)
	if len(list)*minGain > r.fragments {
		return errNoRoomToMove
	}
	return err
}

// run copies the pending parts and gives the copies to the image, until none has changed meanwhile.
func (m *stretchMove) run() error {
	for range moveAttempts {
		parts := m.pending
		m.pending = nil
		if err := m.copyParts(parts); err != nil {
			return err
		}
		for _, r := range parts {
			if err := m.image.Data.InSteps(r.off, r.length(), m.adopt); err != nil {
				return err
			}
		}
		if len(m.pending) == 0 {
			return nil
		}
	}
	return fmt.Errorf("%w: it keeps changing", errImmovable)
}

// copyParts makes a durable copy. It reads that back, so the kernel compares what the device has.
// The scratch file has no volume's data yet, so its errors do not end the instance.
func (m *stretchMove) copyParts(parts []stretch) error {
	d := m.image.Disk
	buf := d.Digests.Get()
	defer d.Digests.Put(buf)
	for _, r := range parts {
		p := (*buf)[:r.length()]
		if err := readIntoCache(m.cached, p, r.off); err != nil {
			return fmt.Errorf("%w: %w", errImmovable, m.noteError(r, err))
		}
		if _, err := m.scratch.WriteAt(p, r.off); err != nil {
			return err
		}
	}
	if err := errors.Join(d.SyncData(m.scratch.Datasync), m.scratch.Evict()); err != nil {
		return err
	}
	for _, r := range parts {
		if err := readIntoCache(m.scratch, (*buf)[:r.length()], r.off); err != nil {
			return err
		}
	}
	return nil
}

// readIntoCache is a ReadAt after which the kernel does not read ahead.
func readIntoCache(f vfs.File, p []byte, off int64) error {
	for at, end := off, off+int64(len(p)); at < end; at += readAheadSize {
		f.StartRead(at, min(readAheadSize, end-at))
	}
	_, err := f.ReadAt(p, off)
	return err
}

// adopt gives one step of the copy to the image. Called with steps held, which excludes trims.
func (m *stretchMove) adopt(off, length int64) error {
	img := m.image.Data.Raw
	list, err := datafile.FirstFragments(img, off, off+length)
	now := stretchesOf(list)
	if err != nil || len(now) != 1 || now[0].length() != length {
		return err // nil if the step was trimmed or reflinked meanwhile
	}
	if err := img.Deduplicate(m.scratch, off, off, length); err != nil {
		return m.noteError(now[0], err)
	}
	if differs, err := m.scratch.Mapped(off, length); differs || err != nil {
		m.pending = append(m.pending, now[0])
		return err
	}
	m.moved += length
	return m.scratch.PunchHole(off, length)
}

// noteError records a failed read of the image. The next sync reports a failed write-back.
func (m *stretchMove) noteError(r stretch, err error) error {
	if errors.Is(err, block.ErrIO) {
		m.image.NoteUnreadable(r.off, r.length(), err)
	}
	return err
}
