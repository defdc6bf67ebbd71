package image

import (
	"errors"
	"fmt"
	"path/filepath"
	"sync"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/vfs"
)

// instance manages the instance file in the server's state directory. The file proves to a later
// process in the same boot that no write was lost. It is removed on the first error, and is valid
// only for the same mount.
type instance struct {
	dir  vfs.Dir // nil: there is no file, and every open is a new instance
	name string
	uuid block.UUID
	// doubted means that an instance ended during this boot, possibly after a failed sync, so the
	// page cache may hold data that the device lacks.
	doubted bool
	once    sync.Once
}

type instanceJSON struct {
	Type      string       `json:"type"`
	Format    int          `json:"format"`
	Disk      block.DiskID `json:"disk"`
	Boot      block.UUID   `json:"boot"`
	Mount     string       `json:"mount"`
	Device    uint64       `json:"device"`
	Directory uint64       `json:"directory"`
	Instance  block.UUID   `json:"instance"`
	// Kept until the next boot: an image may be opened for the first time only by a later process.
	Doubted bool `json:"doubted,omitempty"`
}

const instanceType = "gabion-instance"

// openInstance continues the previous instance if no write can have been lost since. Otherwise it
// durably records a new one.
//
// ended means that the previous instance ended in this process. Its file is then invalid, but may
// still exist if removing it failed.
func openInstance(fs vfs.FS, path string, disk block.DiskID, boot block.UUID, where vfs.Identity, ended bool) (*instance, error) {
	if path == "" {
		return &instance{uuid: block.NewUUID(), doubted: true}, nil
	}
	dir, err := fs.OpenDir(filepath.Dir(path))
	if err != nil {
		return nil, fmt.Errorf("disk %s: instance file: %w", disk, err)
	}
	i := &instance{dir: dir, name: filepath.Base(path)}
	now := instanceJSON{
		Type: instanceType, Format: jsonFormat, Disk: disk, Boot: boot,
		Mount: where.Mount, Device: where.Device, Directory: where.Inode,
	}
	before, ok := i.read()
	if ok && !ended {
		now.Instance, now.Doubted = before.Instance, before.Doubted
		if before == now && !now.Instance.IsZero() {
			i.uuid, i.doubted = now.Instance, now.Doubted
			return i, nil
		}
	}
	now.Instance, now.Doubted = block.NewUUID(), !ok || before.Boot == boot
	if err := vfs.Replace(dir, i.name, encodeJSON(now)); err != nil {
		_ = dir.Close()
		return nil, fmt.Errorf("disk %s: instance file: %w", disk, err)
	}
	i.uuid, i.doubted = now.Instance, now.Doubted
	return i, nil
}

// read returns false if the file is missing or damaged, in which case continuity is not proven.
func (i *instance) read() (j instanceJSON, ok bool) {
	p, err := vfs.ReadFile(i.dir, i.name, jsonLimit)
	if err != nil || decodeJSON(p, instanceType, &j) != nil {
		return instanceJSON{}, false
	}
	return j, true
}

// end durably removes the instance file, once. Concurrent callers wait for the removal.
func (i *instance) end() (err error) {
	i.once.Do(func() {
		if i.dir == nil {
			return
		}
		err = i.dir.Unlink(i.name)
		if errors.Is(err, block.ErrNotFound) {
			err = nil
		}
		err = errors.Join(err, i.dir.Sync())
	})
	return err
}

func (i *instance) close() {
	if i.dir != nil {
		_ = i.dir.Close()
	}
}
