package rawdisk

import (
	"context"
	"fmt"
	"path/filepath"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
)

// Hold forbids new mounts of a file system, or permits them again. The name is its mount point, or
// the device on which it was last mounted. Hold needs no privileges, and unmounts nothing.
func (h *Host) Hold(ctx context.Context, name string, held bool) (d Disk, err error) {
	err = h.locked(ctx, func(r *record) error {
		found := slices.DeleteFunc(slices.Clone(r.FileSystems), func(f *fileSystem) bool {
			return !f.wanted() || name != f.Seen.Device && name != f.Seen.Alias && filepath.Base(name) != f.directory()
		})
		if len(found) != 1 {
			return fmt.Errorf("%w: %s records %d disks at %.80q: give the path that `gabion disk list` shows, and the server's --data",
				block.ErrNotFound, h.recordPath(), len(found), name)
		}
		f := found[0]
		f.Held, d = held, Disk{Names: f.Names, UUID: f.key(), Path: h.point(f), Seen: f.Seen}
		delete(r.Problems, f.key())
		return h.save(r)
	})
	return d, err
}

func (h *Host) endHoldCommand(f *fileSystem) string {
	return fmt.Sprintf("`gabion disk hold --data %s %s --undo`", text.ShellWord(h.data), f.directory())
}
