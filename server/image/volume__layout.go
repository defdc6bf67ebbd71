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
	durable bool // this handle has synced the file and its name; guarded by turn
	// last is the current record, if this handle stored it. A clone derives its own from it.
	last atomic.Pointer[block.Layout]
}

// storeLayout durably replaces the layout record; see Image.StoreLayout.
func (v *handle) storeLayout(l *block.Layout) error {
	if err := v.enter(); err != nil {
		return err
	}
	defer v.leave()
	if l.Volume != v.id {
		return fmt.Errorf("store the layout record of volume %s: %w: it belongs to volume %s", v.name, block.ErrInvalid, l.Volume)
	}
	v.layout.turn.Lock()
	defer v.layout.turn.Unlock()
	err := v.writeLayout(l)
	if err == nil {
		err = v.setLayout(l)
	}
	if err == nil {
		err = v.setWhole(isWhole(l, v.disk.id, v.index.Header().content, v.index.Lost))
	}
	err = postponed(err) // the header needs no descriptor or memory
	if errors.Is(err, block.ErrNoSpace) || errors.Is(err, block.ErrTooLarge) || errors.Is(err, block.ErrFormat) {
		if failed := v.abandonLayout(); failed != nil { // the cause must not pass for one of these
			err = fmt.Errorf("%w: %v", block.ErrUnavailable, failed)
		}
	}
	if err != nil {
		return fmt.Errorf("store the layout record of volume %s: %w", v.name, err)
	}
	return nil
}

// outdateLayout durably makes the layout record count as not current.
func (v *handle) outdateLayout() error {
	return v.operation("abandon the layout record of volume "+v.name, func() error {
		v.layout.turn.Lock()
		defer v.layout.turn.Unlock()
		return v.abandonLayout()
	})
}

// evidence returns the layout record, with what block.Prove needs to judge it.
func (v *handle) evidence() (e block.Evidence, err error) {
	if err := v.enter(); err != nil {
		return e, err
	}
	defer v.leave()
	v.layout.turn.Lock()
	defer v.layout.turn.Unlock()
	h := v.index.Header()
	err = v.disk.inDir(v.name, func(dir vfs.Dir) error {
		e = readEvidence(dir, v.disk.id, h)
		return nil
	})
	return e, err
}

func (v *handle) abandonLayout() error {
	if err := v.setLayout(nil); err != nil {
		return err
	}
	if err := v.setWhole(false); errors.Is(err, block.ErrIO) { // the next StoreLayout retries after others
		return err
	}
	return nil
}

// setLayout records in head.idx that l is the current record, or that none is.
func (v *handle) setLayout(l *block.Layout) error {
	v.layout.last.Store(l)
	return v.index.setLayoutCurrent(l != nil)
}

// writeLayout overwrites the older copy in the layout file, so a power cut leaves the newer one.
func (v *handle) writeLayout(l *block.Layout) error {
	record, err := l.Encode()
	if err != nil {
		return err
	}
	return v.disk.failOnIOError(v.disk.inDir(v.name, func(dir vfs.Dir) error {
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
func (v *handle) openLayout(dir vfs.Dir) (f vfs.File, c layoutCopies, err error) {
	if f, err = dir.Open(layoutFile, vfs.Create); err != nil {
		return nil, c, err
	}
	if !v.layout.durable { // a killed process may have left an unsynced copy
		if err = v.syncLayout(f.Datasync); err == nil && v.disk.cacheUntrusted() {
			err = f.Evict()
		}
	}
	if err == nil {
		if c, err = readLayoutFile(dir, v.id); errors.Is(err, block.ErrIO) || errors.Is(err, block.ErrTooLarge) {
			err = f.Truncate(0)
		}
	}
	if err != nil {
		return nil, c, errors.Join(err, f.Close())
	}
	return f, c, nil
}

func (v *handle) syncLayout(sync func() error) error {
	if err := v.disk.queue.runIndex(sync); err != nil {
		return v.disk.failUnlessFull(fmt.Errorf("%s: %w: %w", layoutFile, errSync, err))
	}
	return nil
}

// isWhole reports whether a disk's image is in sync and has every allocated extent.
func isWhole(l *block.Layout, disk block.DiskID, content block.Generation, lost func([]block.RunIndex) []block.ExtentIndex) bool {
	m, runs := l.Member(disk), l.RunsOn(disk)
	return m.In && content >= m.Admitted && len(runs) == len(l.Runs) && len(lost(runs)) == 0
}

// currentLayout returns the current layout record if this handle has stored it, or nil. It does not block.
func (v *handle) currentLayout() *block.Layout { return v.layout.last.Load() }
