package volume

import (
	"bytes"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/index"
	"github.com/gabion-storage/gabion/server/vfs"
)

// layoutState is what an open image remembers of its layout record. The file itself is open only
// while it is being read or written.
type layoutState struct {
	turn    device.Turn // held while the file is in use; taken before the index's locks
	durable bool        // this handle has synced the file and its name; guarded by turn
	// last is the current record, if this handle stored it. A clone derives its own from it.
	last atomic.Pointer[block.Layout]
}

// StoreLayout durably replaces the layout record; see Image.StoreLayout.
func (v *Handle) StoreLayout(l *block.Layout) error {
	return v.Operation("store the layout record of volume "+v.Name, func() error {
		if l.Volume != v.ID {
			return fmt.Errorf("%w: it belongs to volume %s", block.ErrInvalid, l.Volume)
		}
		v.layout.turn.Lock()
		defer v.layout.turn.Unlock()
		err := v.writeLayout(l)
		if err == nil {
			err = v.setLayout(l)
		}
		if err == nil {
			err = v.setWhole(IsWhole(l, v.Disk.ID, v.Headers.Current().Content, v.Index.Lost))
		}
		err = device.Postponed(err) // the header needs no descriptor or memory
		if errors.Is(err, block.ErrNoSpace) || errors.Is(err, block.ErrTooLarge) || errors.Is(err, block.ErrFormat) {
			if failed := v.abandonLayout(); failed != nil { // the cause must not pass for one of these
				return fmt.Errorf("%w: %v", block.ErrUnavailable, failed)
			}
		}
		return err
	})
}

// OutdateLayout durably makes the layout record count as not current.
func (v *Handle) OutdateLayout() error {
	return v.Operation("abandon the layout record of volume "+v.Name, func() error {
		v.layout.turn.Lock()
		defer v.layout.turn.Unlock()
		return v.abandonLayout()
	})
}

// Evidence returns the layout record, with what block.Prove needs to judge it.
func (v *Handle) Evidence() (e block.Evidence, err error) {
	if err := v.Enter(); err != nil {
		return e, err
	}
	defer v.Leave()
	v.layout.turn.Lock()
	defer v.layout.turn.Unlock()
	h := v.Headers.Current()
	return v.Disk.FromDir(v.Name, func(dir vfs.Dir) (block.Evidence, error) { return ReadEvidence(dir, v.Disk.ID, h), nil })
}

func (v *Handle) abandonLayout() error {
	if err := v.setLayout(nil); err != nil {
		return err
	}
	if err := v.setWhole(false); errors.Is(err, block.ErrIO) { // the next StoreLayout retries after others
		return err
	}
	return nil
}

// setLayout records in head.idx that l is the current record, or that none is.
func (v *Handle) setLayout(l *block.Layout) error {
	v.layout.last.Store(l)
	return v.Headers.SetLayoutCurrent(l != nil)
}

// writeLayout overwrites the older copy in the layout file, so a power cut leaves the newer one.
func (v *Handle) writeLayout(l *block.Layout) error {
	record, err := l.Encode()
	if err != nil {
		return err
	}
	return v.Disk.FailOnIOError(v.Disk.InDir(v.Name, func(dir vfs.Dir) error {
		f, c, err := v.openLayout(dir)
		if err != nil {
			return err
		}
		defer f.Close()
		old, n := c.newest(), c.older()
		err = c.write(f, n, record)
		if err == nil && (old == nil || l.Compare(old) <= 0 || !onlyAdds(old, l)) {
			if old != nil { // otherwise a power cut has no record to destroy
				err = v.syncLayout(f.Datasync)
			}
			if err == nil {
				err = c.write(f, 1-n, record)
			}
		}
		if err == nil {
			err = v.syncLayout(f.Datasync)
		}
		if err == nil && (old == nil || !v.layout.durable) {
			err = v.syncLayout(dir.Sync)
		}
		v.layout.durable = err == nil
		return err
	}))
}

// openLayout opens or creates the layout file, and returns its durable content. It empties a file
// that cannot be read.
func (v *Handle) openLayout(dir vfs.Dir) (f vfs.File, c layoutCopies, err error) {
	if f, err = dir.Open(LayoutFile, vfs.Create); err != nil {
		return nil, c, err
	}
	if !v.layout.durable { // a killed process may have left an unsynced copy
		if err = v.syncLayout(f.Datasync); err == nil && v.Disk.CacheUntrusted() {
			err = f.Evict()
		}
	}
	if err == nil {
		if c, err = readLayoutFile(dir, v.ID); errors.Is(err, block.ErrIO) || errors.Is(err, block.ErrTooLarge) {
			err = f.Truncate(0)
		}
	}
	if err != nil {
		return nil, c, errors.Join(err, f.Close())
	}
	return f, c, nil
}

func (v *Handle) syncLayout(sync func() error) error {
	if err := v.Disk.SyncIndex(sync); err != nil {
		return v.Disk.FailUnlessFull(fmt.Errorf("%s: %w: %w", LayoutFile, device.ErrSync, err))
	}
	return nil
}

// IsWhole reports whether a disk's image is in sync and has every allocated extent.
func IsWhole(l *block.Layout, disk block.DiskID, content block.Generation, lost func([]block.GroupIndex) []block.ExtentIndex) bool {
	m, groups := l.Replica(disk), l.ExtentGroupsOn(disk)
	return m.In && content >= m.Admitted && len(groups) == len(l.ExtentGroups) && len(lost(groups)) == 0
}

// CurrentLayout returns the current layout record if this handle has stored it, or nil. It does not
// block.
func (v *Handle) CurrentLayout() *block.Layout { return v.layout.last.Load() }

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
