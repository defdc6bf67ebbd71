package chain

import (
	"errors"
	"sort"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/internal/usage"
	"github.com/gabion-storage/gabion/server/vfs"
)

// Reflinks finds the shared parts of the log at a position. It reads no index and takes no lock.
func (s *Census) Reflinks(at int) (found usage.Reflinks, err error) {
	err = s.chain.dir.in(func(dir vfs.Dir) error {
		f, err := dir.Open(s.list[at].log.name, vfs.ReadOnly)
		if err != nil {
			return err
		}
		defer f.Close()
		found, err = findReflinks(f)
		return err
	})
	if errors.Is(err, block.ErrNotFound) || errors.Is(err, block.ErrUnsupported) {
		err = nil
	}
	return found, err
}

func findReflinks(f vfs.File) (found usage.Reflinks, err error) {
	extents := make([]vfs.Extent, censusStep)
	for n, off := len(extents), int64(0); err == nil && n == len(extents); found.Cost += n {
		n, err = f.Extents(extents, off)
		for _, e := range extents[:n] {
			if off = e.Offset + e.Length; e.Shared {
				found.Extents, found.Bytes = append(found.Extents, e), found.Bytes+e.Length
			}
		}
	}
	return found, err
}

// extents returns the volume's ranges of the Stored records, given the shared parts of their log.
func (s entries) extents(shared []vfs.Extent) (list []vfs.Extent) {
	for _, e := range s {
		if e.Kind == Stored {
			n := sort.Search(len(shared), func(n int) bool { return shared[n].Offset+shared[n].Length > e.slot })
			list = append(list, vfs.Extent{Offset: e.Off, Length: e.Len(), Shared: n < len(shared) && shared[n].Offset <= e.slot})
		}
	}
	return list
}
