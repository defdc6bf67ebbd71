package image

import (
	"errors"
	"fmt"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/vfs"
)

// createImage creates a complete image directory atomically.
func createImage(d *Disk, desc Description, place link) error {
	tmp := unfinished + desc.ID.String()
	if err := removeDir(d.volumes, tmp); err != nil && !errors.Is(err, block.ErrNotFound) {
		return err
	}
	if err := d.volumes.Mkdir(tmp); err != nil {
		return err
	}
	err := d.fill(tmp, desc, place)
	if err == nil {
		err = d.volumes.Rename(tmp, d.volumes, desc.ID.String())
	}
	if err != nil {
		_ = removeDir(d.volumes, tmp)
		return err
	}
	if err := d.volumes.Sync(); err != nil {
		return d.fail(err)
	}
	return nil
}

// fill writes and syncs the files and directory of a new image.
func (d *Disk) fill(tmp string, desc Description, place link) error {
	dir, err := d.volumes.OpenDir(tmp)
	if err != nil {
		return err
	}
	defer dir.Close()
	desc.Whole = false
	text, err := description(desc).encode()
	if err != nil {
		return err
	}
	h := header{extentSize: d.geometry.ExtentSize, volume: desc.ID, size: desc.Size, link: place}
	if place.layer == 0 {
		err = writeNew(dir, imageFile, func(f vfs.File) error {
			err := f.Truncate(desc.Size)
			if errors.Is(err, block.ErrTooLarge) {
				return nil // beyond the file system's limit; Birth extends the file as needed
			}
			return err
		})
	}
	return errors.Join(
		err,
		writeNew(dir, indexFile, func(f vfs.File) error { return writeNewHeader(f, h) }),
		writeNew(dir, volumeFile, func(f vfs.File) error { return writeAll(f, text) }),
		dir.Sync(),
	)
}

func openImage(d *Disk, id block.VolumeID, name string) (_ *Image, err error) {
	defer func() {
		if err != nil {
			if errors.Is(err, block.ErrIO) && d.Err() == nil {
				d.noteReadError(err)
			}
			err = fmt.Errorf("volume %s on disk %s: %w", id, d.name, err)
		}
	}()
	dir, err := d.volumes.OpenDir(name)
	if err != nil {
		return nil, missingIsCorrupt(err)
	}
	defer dir.Close()
	i := &Image{disk: d}
	if i.handle, err = openHandle(d.device, diskCatalog{d}, id, name, dir); err != nil {
		return nil, err
	}
	open := i.openPlain
	if i.index.Header().link.layer != 0 {
		open = i.openLogged
	}
	if err := open(dir); err != nil {
		i.index.Close()
		return nil, err
	}
	return i, nil
}

// openPlain gives the image the content of its own files, with the hooks for snapshots and upkeep.
func (i *Image) openPlain(dir vfs.Dir) error {
	d := i.disk
	p, err := openPlain(i.handle, dir, &d.plain)
	if err != nil {
		return err
	}
	i.loadDescription(dir)
	if desc, ok := i.handle.Description(); ok {
		p.adoptPolicy(desc)
	}
	source, err := d.histories.openSource(p, newPieces(p))
	if err != nil {
		p.Close()
		return err
	}
	i.content, i.copier = source, d.copies.forSource(source)
	return nil
}

// openLogged gives the image the content of its layer.
func (i *Image) openLogged(dir vfs.Dir) error {
	d := i.disk
	if err := i.index.readRecords(i.Size()); err != nil {
		return err
	}
	i.loadDescription(dir)
	l, err := d.histories.openLogged(i.handle)
	if i.noteLostChain(err); err != nil {
		return err
	}
	i.content, i.copier = l, d.copies.forLogged(l)
	return nil
}
