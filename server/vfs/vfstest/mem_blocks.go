package vfstest

import (
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/vfs"
)

// BlockStates implements vfs.File. Adjacent shared blocks count as one fragment.
func (f *memFile) BlockStates(dst []vfs.BlockState, off int64) (fragments int, err error) {
	if err := f.enter("map"); err != nil {
		return 0, err
	}
	defer f.m.mu.Unlock()
	for n := range dst {
		switch i := off/memBlock + int64(n); {
		case f.n.blocks[i] == nil:
			dst[n] = vfs.Empty
		case f.mapped(i):
			dst[n] = vfs.Private
		default:
			if dst[n] = vfs.Shared; n == 0 || dst[n-1] != vfs.Shared {
				fragments++
			}
		}
	}
	return fragments, nil
}

// Unshare implements vfs.File. Like XFS, it allocates holes, and makes nothing durable: after a
// power cut, each block may be shared again.
func (f *memFile) Unshare(off, length int64) error {
	if err := f.enter("unshare"); err != nil {
		return err
	}
	defer f.m.mu.Unlock()
	if off < 0 || length <= 0 {
		return memErr("unshare", f.name, block.ErrInvalid)
	}
	for i := off / memBlock; i*memBlock < min(off+length, f.n.size); i++ {
		if f.mapped(i) {
			continue
		}
		if f.m.used+memBlock > f.m.capacity {
			return memErr("unshare", f.name, block.ErrNoSpace)
		}
		f.edit(i, func(*[memBlock]byte) {})
	}
	return nil
}

// SetCopySize implements vfs.File. Mem never reserves more than a write needs.
func (f *memFile) SetCopySize(uint32) error { return nil }

// Deduplicate compares and shares under one lock, as the kernel does.
func (f *memFile) Deduplicate(src vfs.File, srcOff, off, length int64) error {
	return f.share(src, srcOff, off, length, func(from, to *[memBlock]byte) bool { return from != nil && to != nil && *from == *to })
}

// Mem has no extent map, no unwritten blocks and no page cache.

func (*memFile) Extents([]vfs.Extent, int64) (int, error)            { return 0, block.ErrUnsupported }
func (*memFile) Fragments([]vfs.Fragment, int64, int64) (int, error) { return 0, block.ErrUnsupported }
func (*memFile) Addresses([]vfs.Address, int64) error                { return block.ErrUnsupported }
func (*memFile) Allocate(int64, int64) error                         { return block.ErrUnsupported }
func (*memFile) StartRead(int64, int64)                              {}
func (*memFile) StartWriteBack(int64, int64)                         {}
func (*memFile) WriteOut(int64, int64) error                         { return nil }
