package image

import (
	"errors"
	"fmt"
	"sync/atomic"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/vfs"
)

// layoutState is what an open image remembers of its layout record. The file itself is open only
// while it is being read or written.
type layoutState struct {
	turn    turn // held while the file is in use; taken before index.turn
	durable bool // this Image has synced the file and its name; guarded by turn
	// last is the current record, if this Image stored it. A clone derives its own from it.
	last atomic.Pointer[block.Layout]
}

// StoreLayout durably replaces the layout record, and updates "whole" in volume.json. It needs no
// space unless the record has grown by a page.
//
// ErrNoSpace, ErrTooLarge and ErrFormat mean that the record could not be stored, and that the
// previous one durably counts as not current instead. The image remains usable. ErrNoSpace also
// stands for a lack of file descriptors or memory.
func (i *Image) StoreLayout(l *block.Layout) error {
	if err := i.enter(); err != nil {
		return err
	}
	defer i.leave()
	if l.Volume != i.id {
		return fmt.Errorf("store the layout record of volume %s: %w: it belongs to volume %s", i.name, block.ErrInvalid, l.Volume)
	}
	i.layout.turn.Lock()
	defer i.layout.turn.Unlock()
	err := i.writeLayout(l)
	if err == nil {
		err = i.setLayout(l)
	}
	if err == nil {
		err = i.setWhole(isWhole(l, i.disk.id, i.Content(), i.Lost))
	}
	err = postponed(err) // the header needs no descriptor or memory
	if errors.Is(err, block.ErrNoSpace) || errors.Is(err, block.ErrTooLarge) || errors.Is(err, block.ErrFormat) {
		if failed := i.abandonLayout(); failed != nil { // the cause must not pass for one of these
			err = fmt.Errorf("%w: %v", block.ErrUnavailable, failed)
		}
	}
	if err != nil {
		return fmt.Errorf("store the layout record of volume %s: %w", i.name, err)
	}
	return nil
}

// AbandonLayout durably makes the layout record count as not current, until the next StoreLayout.
// It must precede any use of the image by a primary that does not maintain the record.
func (i *Image) AbandonLayout() error {
	return i.operation("abandon the layout record of volume "+i.name, func() error {
		i.layout.turn.Lock()
		defer i.layout.turn.Unlock()
		return i.abandonLayout()
	})
}

func (i *Image) abandonLayout() error {
	if err := i.setLayout(nil); err != nil {
		return err
	}
	if err := i.setWhole(false); errors.Is(err, block.ErrIO) { // the next StoreLayout retries after others
		return err
	}
	return nil
}

// setLayout records in head.idx that l is the current record, or that none is.
func (i *Image) setLayout(l *block.Layout) error {
	i.layout.last.Store(l)
	return i.index.setLayoutCurrent(l != nil)
}

// isWhole reports whether a disk's image is in sync and has every allocated extent.
func isWhole(l *block.Layout, disk block.DiskID, content block.Generation, lost func([]block.RunIndex) []block.ExtentIndex) bool {
	m, runs := l.Member(disk), l.RunsOn(disk)
	return m.In && content >= m.Admitted && len(runs) == len(l.Runs) && len(lost(runs)) == 0
}

// setWhole updates volume.json. If a full disk prevents that, a file that would wrongly call the
// image whole is removed; the next seal restores it.
func (i *Image) setWhole(whole bool) error {
	i.desc.mu.Lock()
	defer i.desc.mu.Unlock()
	d := i.desc.value
	if !i.desc.valid || d.Whole == whole {
		return nil
	}
	d.Whole = whole
	if err := i.writeDescription(d); !errors.Is(err, block.ErrNoSpace) {
		return err
	}
	if whole {
		return nil
	}
	return i.disk.failOnIOError(i.disk.inDir(i.name, func(dir vfs.Dir) error {
		if err := dir.Unlink(volumeFile); err != nil {
			return err
		}
		i.desc.value, i.desc.valid = Description{}, false
		return dir.Sync()
	}))
}

// writeLayout overwrites the older copy in the layout file, so a power cut leaves the newer one.
func (i *Image) writeLayout(l *block.Layout) error {
	record, err := l.Encode()
	if err != nil {
		return err
	}
	return i.disk.failOnIOError(i.disk.inDir(i.name, func(dir vfs.Dir) error {
		f, c, err := i.openLayout(dir)
		if err != nil {
			return err
		}
		defer f.Close()
		old, n := c.newest(), c.older()
		err = c.write(f, n, record)
		if err == nil && (old == nil || l.Compare(old) <= 0 || !onlyAdds(old, l)) {
			if old != nil { // otherwise a power cut has no record to destroy
				err = i.syncLayout(f.Datasync)
			}
			if err == nil {
				err = c.write(f, 1-n, record)
			}
		}
		if err == nil {
			err = i.syncLayout(f.Datasync)
		}
		if err == nil && (old == nil || !i.layout.durable) {
			err = i.syncLayout(dir.Sync)
		}
		i.layout.durable = err == nil
		return err
	}))
}

// openLayout opens or creates the layout file, and returns its durable content. It empties a file
// that cannot be read.
func (i *Image) openLayout(dir vfs.Dir) (f vfs.File, c layoutCopies, err error) {
	if f, err = dir.Open(layoutFile, vfs.Create); err != nil {
		return nil, c, err
	}
	if !i.layout.durable { // a killed process may have left an unsynced copy
		if err = i.syncLayout(f.Datasync); err == nil && i.disk.cacheUntrusted() {
			err = f.Evict()
		}
	}
	if err == nil {
		if c, err = readLayoutFile(dir, i.id); errors.Is(err, block.ErrIO) || errors.Is(err, block.ErrTooLarge) {
			err = f.Truncate(0)
		}
	}
	if err != nil {
		return nil, c, errors.Join(err, f.Close())
	}
	return f, c, nil
}

func (i *Image) syncLayout(sync func() error) error {
	if err := i.disk.queue.runIndex(sync); err != nil {
		return i.disk.failUnlessFull(fmt.Errorf("%s: %w: %w", layoutFile, errSync, err))
	}
	return nil
}

// Evidence returns the image's layout record, with what block.Prove needs to judge it.
func (i *Image) Evidence() (e block.Evidence, err error) {
	if err := i.enter(); err != nil {
		return e, err
	}
	defer i.leave()
	i.layout.turn.Lock()
	defer i.layout.turn.Unlock()
	h := i.index.Header()
	err = i.disk.inDir(i.name, func(dir vfs.Dir) error {
		e = readEvidence(dir, i.disk.id, h)
		return nil
	})
	return e, err
}

// firstLayout returns the clone's encoded layout record, and whether the clone is whole. A clone has
// no record if its source had no current one at the point in time.
func (c *clone) firstLayout(disk block.DiskID, g block.Geometry) (record []byte, whole bool, err error) {
	if c.layout == nil {
		return nil, false, nil
	}
	l := c.layout.ForCut(c.Cut)
	if record, err = l.Encode(); errors.Is(err, block.ErrTooLarge) {
		return nil, false, nil
	}
	return record, isWhole(l, disk, c.Generation, func(runs []block.RunIndex) (lost []block.ExtentIndex) {
		for _, r := range runs {
			for e := r.First(); e < r.First()+block.ExtentsPerRun && int64(e) < g.Extents(c.Size); e++ {
				if !c.has(e) {
					lost = append(lost, e)
				}
			}
		}
		return lost
	}), err
}
