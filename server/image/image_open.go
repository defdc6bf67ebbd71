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
	text, err := desc.encode()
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
	i := &Image{disk: d, id: id, name: name, syncs: newRounds()}
	i.punched.Store(true)
	i.layout.turn, i.steps, i.batch, i.mode = newTurn(), newTurn(), newTurn(), newTurn()
	i.written, i.backlog = &d.place(id).written, &d.place(id).backlog
	defer func() {
		if err != nil {
			if errors.Is(err, block.ErrIO) && d.Err() == nil {
				d.noteReadError(err)
			}
			i.closeFiles()
			err = fmt.Errorf("volume %s on disk %s: %w", id, d.name, err)
		}
	}()
	dir, err := d.volumes.OpenDir(i.name)
	if err != nil {
		return nil, missingIsCorrupt(err)
	}
	defer dir.Close()
	if i.retired() { // a killed revert may have replaced the index
		if err := dir.Sync(); err != nil {
			return nil, d.fail(err)
		}
	}
	if i.index, err = openIndex(d.device, dir, id, name); err != nil {
		return nil, err
	}
	i.sums = newSums(d.device, d.cache, name, i.index)
	i.index.register(i, i)
	if err := i.openRecords(dir); err != nil {
		return nil, err
	}
	if i.index.mayHaveSums() {
		if err := i.sums.open(dir); err != nil {
			return nil, err
		}
	}
	i.openPieces()
	i.readDescription(dir)
	if i.img == nil {
		err = i.openLogged()
		i.noteLostChain(err)
	} else {
		err = i.openAsBase()
	}
	if err != nil {
		return nil, err
	}
	return i, nil
}

// openData opens head.img, unless the image is a logged snapshot, and returns the size of the data.
func (i *Image) openData(dir vfs.Dir) (size int64, err error) {
	if h := i.index.Header(); h.link.layer != 0 {
		return h.size, nil
	}
	if i.img, err = dir.Open(imageFile, i.disk.dataFlag()); err != nil {
		return 0, missingIsCorrupt(err)
	}
	if i.disk.cacheUntrusted() {
		if err := i.img.Evict(); err != nil {
			return 0, err
		}
	}
	info, err := i.img.Stat()
	return info.Size, err
}

func (i *Image) openRecords(dir vfs.Dir) error {
	dataSize, err := i.openData(dir)
	if err != nil {
		return err
	}
	if err := i.index.readRecords(dataSize); err != nil {
		return err
	}
	// Trust head.img's length only as far as the header or the last record proves: the length was
	// synced before they were written.
	if i.fileSize = i.Size(); dataSize < i.Size() {
		i.fileSize = i.index.lastPresent(i.Size())
	}
	return nil
}

// readDescription reads volume.json and tolerates damage, which affects only offline readers.
func (i *Image) readDescription(dir vfs.Dir) {
	var err error
	i.desc.value, err = readDescription(dir)
	i.desc.valid = err == nil && i.desc.value.ID == i.id
	if i.desc.valid {
		i.adoptPolicy(i.desc.value)
	} else {
		i.disk.log.Warn("volume.json is missing or damaged; it will be rewritten", "disk_id", i.disk.name, "volume_id", i.name, "err", err)
	}
}
