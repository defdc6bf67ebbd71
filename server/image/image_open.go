package image

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/datafile"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/index"
	"github.com/gabion-storage/gabion/server/image/internal/plain"
	"github.com/gabion-storage/gabion/server/image/internal/upkeep"
	"github.com/gabion-storage/gabion/server/image/internal/volume"
	"github.com/gabion-storage/gabion/server/vfs"
)

// createImage creates a complete image directory atomically.
func createImage(d *Disk, desc Description, place index.Link) error {
	tmp := device.Unfinished + desc.ID.String()
	if err := device.RemoveDir(d.device.Volumes, tmp); err != nil && !errors.Is(err, block.ErrNotFound) {
		return err
	}
	if err := d.device.Volumes.Mkdir(tmp); err != nil {
		return err
	}
	err := d.device.InDir(tmp, func(dir vfs.Dir) error { return d.fill(dir, desc, place) })
	if err == nil {
		err = d.device.Volumes.Rename(tmp, d.device.Volumes, desc.ID.String())
	}
	if err != nil {
		_ = device.RemoveDir(d.device.Volumes, tmp)
		return err
	}
	if err := d.device.Volumes.Sync(); err != nil {
		return d.device.Fail(err)
	}
	return nil
}

// fill writes and syncs the files and directory of a new image.
func (d *Disk) fill(dir vfs.Dir, desc Description, place index.Link) error {
	desc.Whole = false
	text, err := desc.Encode()
	if err != nil {
		return err
	}
	h := index.Header{ExtentSize: d.device.Geometry.ExtentSize, Volume: desc.ID, Size: desc.Size, Link: place}
	if place.Layer == 0 {
		err = device.WriteNew(dir, datafile.FileName, func(f vfs.File) error {
			err := f.Truncate(desc.Size)
			if errors.Is(err, block.ErrTooLarge) {
				return nil // beyond the file system's limit; Allocate extends the file as needed
			}
			return err
		})
	}
	return errors.Join(
		err,
		device.WriteNew(dir, index.FileName, func(f vfs.File) error { return index.WriteNewHeader(f, h) }),
		device.WriteNew(dir, volume.DescriptionFile, func(f vfs.File) error { return device.WriteAll(f, text) }),
		dir.Sync(),
	)
}

func openImage(d *Disk, id block.VolumeID, name string) (_ *Image, err error) {
	defer func() {
		if err != nil {
			if errors.Is(err, block.ErrIO) && d.Err() == nil {
				d.device.NoteReadError(err)
			}
			err = fmt.Errorf("volume %s on disk %s: %w", id, d.device.Name, err)
		}
	}()
	dir, err := d.device.Volumes.OpenDir(name)
	if err != nil {
		return nil, device.MissingIsCorrupt(err)
	}
	defer dir.Close()
	i := &Image{disk: d}
	if i.handle, err = volume.Open(d.device, diskCatalog{d}, id, name, dir); err != nil {
		return nil, err
	}
	i.index = i.handle.Index
	open := i.openPlain
	if i.handle.Headers.Current().Link.Layer != 0 {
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
	p, err := plain.Open(i.handle, dir, &d.plain)
	if err != nil {
		return err
	}
	i.handle.LoadDescription(dir)
	source, err := d.histories.OpenSource(p, upkeep.NewPieces(p))
	if err != nil {
		p.Close()
		return err
	}
	i.content, i.copier = source, d.copies.ForSource(source)
	return nil
}

// openLogged gives the image the content of its layer.
func (i *Image) openLogged(dir vfs.Dir) error {
	d := i.disk
	if err := i.index.ReadRecords(i.Size()); err != nil {
		return err
	}
	i.handle.LoadDescription(dir)
	l, err := d.histories.OpenLogged(i.handle)
	if i.noteLostChain(err); err != nil {
		return err
	}
	i.content, i.copier = l, d.copies.ForLogged(l)
	return nil
}

// preload is the progress of reading an image's extent maps.
type preload struct {
	start   sync.Once
	running atomic.Bool
	done    chan struct{}
}

// Preload makes the file system read the image's extent maps, so that no request waits for that.
// ErrUnavailable: ctx ended first. The loading then continues, and a later call waits for the rest.
func (i *Image) Preload(ctx context.Context) error {
	p := &i.loading
	p.start.Do(func() {
		p.done = make(chan struct{})
		p.running.Store(true)
		go func() {
			i.readExtentMaps()
			p.running.Store(false)
			close(p.done)
		}()
	})
	select {
	case <-p.done:
	case <-ctx.Done():
	}
	if p.running.Load() {
		return fmt.Errorf("%w: the disk is still reading the image's extent map: %w", block.ErrUnavailable, ctx.Err())
	}
	return nil
}

// readExtentMaps leaves errors to the requests that they affect.
func (i *Image) readExtentMaps() {
	if i.handle.Enter() != nil {
		return
	}
	defer i.handle.Leave()
	i.content.Preload()
}
