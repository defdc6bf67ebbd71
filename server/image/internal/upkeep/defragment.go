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
	// ErrImmovable marks a failure that says nothing about other stretches.
	ErrImmovable = errors.New("cannot move the data")

	ErrNoRoomToMove = fmt.Errorf("%w: the disk has too little contiguous free space", block.ErrNoSpace)
)

// Stretch is a range of written and unshared data.
type Stretch struct {
	Off, End  int64
	Fragments int
}

func (r Stretch) length() int64 { return r.End - r.Off }

func stretchesOf(list []vfs.Fragment) (all []Stretch) {
	for _, f := range list {
		switch last := len(all) - 1; {
		case f.Shared, f.Unwritten:
		case last >= 0 && all[last].End == f.Offset:
			all[last].End = f.End
			all[last].Fragments++
		default:
			all = append(all, Stretch{Off: f.Offset, End: f.End, Fragments: 1})
		}
	}
	return all
}

// StretchMove gives a stretch new blocks; see "Defragmenting" in FRAGMENTS.md.
type StretchMove struct {
	Image   *plain.Image
	Cached  vfs.File // head.img through the page cache, in which the kernel compares
	Scratch vfs.File
	Pending []Stretch // the parts that need a new copy
	moved   int64     // bytes
}

// makeContiguous moves a stretch of at most one piece, and returns the bytes that it has moved.
func makeContiguous(d *device.Device, withImage ImageAccess, r Stretch) (moved int64, err error) {
	m := StretchMove{Pending: []Stretch{r}}
	defer func() { device.CloseAll(m.Scratch, m.Cached) }()
	if m.Scratch, err = d.OpenScratch(); err != nil {
		return 0, err
	}
	err = withImage(fmt.Sprintf("%d bytes at %d", r.length(), r.Off), func(i *plain.Image) (err error) {
		m.Image = i
		if err := m.Allocate(r); err != nil {
			return err
		}
		if m.Cached, err = d.OpenFile(m.Image.Name, datafile.FileName, vfs.ReadOnly); err != nil {
			return err
		}
		if d.Direct {
			defer func() { _ = m.Cached.Evict() }() // the pages only take memory
		}
		return m.Run()
	})
	return m.moved, err
}

// Allocate finds the new blocks, so that a move without gain transfers no data.
func (m *StretchMove) Allocate(r Stretch) error {
	space := &m.Image.Disk.Space
	if !space.TakeBelow(r.length(), fillmark.Limit) {
		return ErrNoRoomToMove
	}
	defer space.Give(r.length(), true)
	if err := errors.Join(m.Scratch.Truncate(r.End), m.Scratch.ZeroRange(r.Off, r.length())); err != nil {
		return err
	}
	list, err := datafile.FragmentsUpTo(r.Fragments, m.Scratch, r.Off, r.End)
	if len(list)*minGain > r.Fragments {
		return ErrNoRoomToMove
	}
	return err
}

// Run copies the pending parts and gives the copies to the image, until none has changed meanwhile.
func (m *StretchMove) Run() error {
	for range moveAttempts {
		parts := m.Pending
		m.Pending = nil
		if err := m.copyParts(parts); err != nil {
			return err
		}
		for _, r := range parts {
			if err := m.Image.Data.InSteps(r.Off, r.length(), m.adopt); err != nil {
				return err
			}
		}
		if len(m.Pending) == 0 {
			return nil
		}
	}
	return fmt.Errorf("%w: it keeps changing", ErrImmovable)
}

// copyParts makes a durable copy. It reads that back, so the kernel compares what the device has.
// The scratch file has no volume's data yet, so its errors do not end the instance.
func (m *StretchMove) copyParts(parts []Stretch) error {
	d := m.Image.Disk
	buf := d.Digests.Get()
	defer d.Digests.Put(buf)
	for _, r := range parts {
		p := (*buf)[:r.length()]
		if err := readIntoCache(m.Cached, p, r.Off); err != nil {
			return fmt.Errorf("%w: %w", ErrImmovable, m.noteError(r, err))
		}
		if _, err := m.Scratch.WriteAt(p, r.Off); err != nil {
			return err
		}
	}
	if err := errors.Join(d.SyncData(m.Scratch.Datasync), m.Scratch.Evict()); err != nil {
		return err
	}
	for _, r := range parts {
		if err := readIntoCache(m.Scratch, (*buf)[:r.length()], r.Off); err != nil {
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
func (m *StretchMove) adopt(off, length int64) error {
	img := m.Image.Data.Raw
	list, err := datafile.FirstFragments(img, off, off+length)
	now := stretchesOf(list)
	if err != nil || len(now) != 1 || now[0].length() != length {
		return err // nil if the step was trimmed or reflinked meanwhile
	}
	if err := img.Deduplicate(m.Scratch, off, off, length); err != nil {
		return m.noteError(now[0], err)
	}
	if differs, err := m.Scratch.Mapped(off, length); differs || err != nil {
		m.Pending = append(m.Pending, now[0])
		return err
	}
	m.moved += length
	return m.Scratch.PunchHole(off, length)
}

// noteError records a failed read of the image. The next sync reports a failed write-back.
func (m *StretchMove) noteError(r Stretch, err error) error {
	if errors.Is(err, block.ErrIO) {
		m.Image.NoteUnreadable(r.Off, r.length(), err)
	}
	return err
}
