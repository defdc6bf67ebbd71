package image

import (
	"errors"

	"github.com/gabion-storage/gabion/server/vfs"
)

// OpenScratch returns an empty file on the disk that has no name. The caller must close it.
func (d *Disk) OpenScratch() (vfs.File, error) {
	if err := d.enter(); err != nil {
		return nil, err
	}
	defer d.leave()
	d.scratch.Lock()
	defer d.scratch.Unlock()
	f, err := d.dir.Open(probeFile, vfs.Create) // after a crash, Open removes it
	if err != nil {
		return nil, err
	}
	if err := d.dir.Unlink(probeFile); err != nil {
		return nil, errors.Join(err, f.Close())
	}
	return f, nil
}
