package rig

import (
	"errors"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image"
	"github.com/gabion-storage/gabion/server/vfs"
)

// ReadReplica fills p with whole blocks of a volume or snapshot, as one disk stores them, even if they
// are corrupt. The disk's server may be running: the read repeats until no file has changed meanwhile.
func ReadReplica(disk, volumeID string, p []byte, off int64) error {
	id, err := block.ParseUUID(volumeID)
	if err != nil {
		return err
	}
	for began := time.Now(); time.Since(began) < time.Minute; {
		before, err := readReplica(disk, block.VolumeID{UUID: id}, p, off)
		if after, _ := readReplica(disk, block.VolumeID{UUID: id}, nil, 0); after == before {
			return err
		}
	}
	return errors.New("the replica keeps changing")
}

func readReplica(disk string, id block.VolumeID, p []byte, off int64) (changed int64, err error) {
	d, err := image.OpenOffline(unlockedFS{}, disk)
	if err != nil {
		return 0, err
	}
	defer d.Close()
	img, err := d.Image(id)
	if err != nil {
		return 0, err
	}
	defer img.Close()
	if img.Doubt != "" {
		return img.Changed, errors.New(img.Doubt)
	}
	if len(p) > 0 {
		img.ReadBlocks(p, off, make([]block.Inspected, len(p)/block.ChecksumBlock))
	}
	return img.Changed, nil
}

// unlockedFS leaves a disk's lock to its server.
type unlockedFS struct{ vfs.OS }

type unlockedDir struct{ vfs.Dir }

func (fs unlockedFS) OpenDir(path string) (vfs.Dir, error) {
	dir, err := fs.OS.OpenDir(path)
	return unlockedDir{dir}, err
}

func (unlockedDir) Lock() error { return nil }
