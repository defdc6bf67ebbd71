package volume

import (
	"bytes"
	"errors"
	"fmt"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/index"
	"github.com/gabion-storage/gabion/server/vfs"
)

// LayoutFile holds two copies of the layout record, in its even and its odd pages.
const LayoutFile = "head.lay"

// layoutCopies is the content of the layout file.
type layoutCopies struct {
	pages   [2][]byte // equally long, in whole pages
	records [2]*block.Layout
}

// decodeLayoutFile separates the two copies. A copy that is torn, damaged or of another volume has
// no record. The error is ErrFormat, if a newer server wrote either copy.
func decodeLayoutFile(file []byte, id block.VolumeID) (c layoutCopies, err error) {
	for ; len(file) >= 2*index.PageSize; file = file[2*index.PageSize:] {
		c.pages[0], c.pages[1] = append(c.pages[0], file[:index.PageSize]...), append(c.pages[1], file[index.PageSize:2*index.PageSize]...)
	}
	for n, p := range c.pages {
		l, err := block.DecodeLayout(p)
		if errors.Is(err, block.ErrFormat) {
			return layoutCopies{}, fmt.Errorf("%s: %w", LayoutFile, err)
		}
		if err == nil && l.Volume == id {
			c.records[n] = l
		}
	}
	return c, nil
}

func readLayoutFile(dir vfs.Dir, id block.VolumeID) (layoutCopies, error) {
	file, err := vfs.ReadFile(dir, LayoutFile, 2*block.MaxLayoutSize)
	if err != nil {
		return layoutCopies{}, err
	}
	return decodeLayoutFile(file, id)
}

// older returns the number of the copy to overwrite next.
func (c *layoutCopies) older() int {
	if c.records[1].Compare(c.records[0]) < 0 {
		return 1
	}
	return 0
}

func (c *layoutCopies) newest() *block.Layout { return c.records[1-c.older()] }

// write makes copy n hold an encoded record, without a sync. It writes only the pages that change.
// It extends the other copy too, so that a later record of the same length needs no space.
func (c *layoutCopies) write(f vfs.File, n int, record []byte) error {
	for at := 0; at < len(record); at += index.PageSize {
		pair := make([]byte, 2*index.PageSize)
		page := pair[n*index.PageSize:][:index.PageSize]
		copy(page, record[at:])
		var err error
		switch {
		case at >= len(c.pages[n]):
			_, err = f.WriteAt(pair, int64(2*at))
			c.pages[0], c.pages[1] = append(c.pages[0], pair[:index.PageSize]...), append(c.pages[1], pair[index.PageSize:]...)
		case !bytes.Equal(page, c.pages[n][at:at+index.PageSize]):
			_, err = f.WriteAt(page, int64(2*at+n*index.PageSize))
			copy(c.pages[n][at:], page)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// onlyAdds reports whether next differs from l at most by new extent groups and by facts that do
// not say who is in sync. If damage later makes a reader fall back to l, it trusts no stale disk.
func onlyAdds(l, next *block.Layout) bool {
	sameState := func(a, b block.LayoutReplica) bool {
		return a.Disk == b.Disk && a.In == b.In && a.Resyncing == b.Resyncing
	}
	if l.Target != next.Target || !slices.EqualFunc(l.Replicas, next.Replicas, sameState) {
		return false
	}
	left := l.ExtentGroups
	for _, r := range next.ExtentGroups {
		if len(left) > 0 && left[0].Index == r.Index && slices.Equal(left[0].Disks, r.Disks) {
			left = left[1:]
		}
	}
	return len(left) == 0
}

// WriteNewLayout writes and syncs the layout file of an image that is being created.
func WriteNewLayout(dir vfs.Dir, record []byte) error {
	return device.WriteNew(dir, LayoutFile, func(f vfs.File) error {
		var c layoutCopies
		return errors.Join(c.write(f, 0, record), c.write(f, 1, record))
	})
}

// ReadEvidence reads the layout record in an image's directory, given the image's header. A record
// that is missing, damaged, unreadable or of a newer version counts as none.
func ReadEvidence(dir vfs.Dir, disk block.DiskID, h index.Header) block.Evidence {
	e := block.Evidence{Disk: disk, Content: h.Content, Stamp: h.Stamp}
	if c, err := readLayoutFile(dir, h.Volume); err == nil {
		e.Layout = c.newest()
	}
	e.Current = h.LayoutCurrent && e.Layout != nil
	return e
}
