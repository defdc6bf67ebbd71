package volume

import (
	"errors"
	"fmt"
	"sync/atomic"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/device"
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
