package sim

import (
	"errors"
	"fmt"
	"io"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image"
	"github.com/gabion-storage/gabion/server/vfs"
)

// ReadAt reads a range directly from the image files, which must be usable without Gabion unless
// they belong to a logged snapshot.
func (s *sim) ReadAt(p []byte, off int64) (int, error) {
	for done := int64(0); done < int64(len(p)); {
		at := off + done
		part := p[done:min(int64(len(p)), done+groupSize-at%groupSize)]
		clear(part)
		if group := s.view().ExtentGroup(s.id, geometry.ExtentGroup(at)); group != nil {
			i := slices.IndexFunc(group.Disks, func(id string) bool { return s.isIn(s.net.disk(diskID(id))) })
			if err := s.readImage(mustUUID(group.Disks[i]), part, at); err != nil {
				return int(done), err
			}
		}
		done += int64(len(part))
	}
	return len(p), nil
}

func (s *sim) readImage(id block.UUID, p []byte, off int64) error {
	d := s.net.disk(block.DiskID{UUID: id})
	if d == nil {
		return fmt.Errorf("%w: disk %s", block.ErrNotFound, id)
	}
	dir, err := d.mem.OpenDir(diskPath + "/volumes/" + s.id.String())
	if err != nil {
		return err
	}
	defer dir.Close()
	f, err := dir.Open("head.img", vfs.ReadOnly)
	if errors.Is(err, block.ErrNotFound) && s.volume().Snapshot {
		return s.readLogged(d, p, off)
	}
	if err != nil {
		return err
	}
	defer f.Close()
	if _, err := f.ReadAt(p, off); err != nil && !errors.Is(err, io.EOF) {
		return err
	}
	return nil
}

// readLogged reads a logged snapshot from a copy of the disk's files.
func (s *sim) readLogged(d *disk, p []byte, off int64) error {
	files := d.mem.Backup()
	files.SetCapacity(d.capacity)
	copied, err := image.Open(files, image.Config{Path: diskPath, Cluster: d.host.server.cluster, Geometry: geometry})
	if err != nil {
		return err
	}
	defer copied.Close()
	img, err := copied.Image(s.id)
	if err != nil {
		return err
	}
	return img.ReadAt(p[:min(int64(len(p)), img.Size()-off)], off)
}
