package vfstest

import (
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/vfs"
)

// BlockStates implements vfs.Unsharer. Adjacent shared blocks count as one fragment.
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

// Unshare implements vfs.Unsharer. Like XFS, it allocates holes, and makes nothing durable: after a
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

// SetCopySize implements vfs.Unsharer. Mem never reserves more than a write needs.
func (f *memFile) SetCopySize(uint32) error { return nil }

// BlockStates implements vfs.Unsharer.
func (f *hookFile) BlockStates(dst []vfs.BlockState, off int64) (fragments int, err error) {
	u, err := f.unsharer("map", off, int64(len(dst))*vfs.AddressedBlock)
	if err != nil {
		return 0, err
	}
	return u.BlockStates(dst, off)
}

// Unshare implements vfs.Unsharer.
func (f *hookFile) Unshare(off, length int64) error {
	u, err := f.unsharer("unshare", off, length)
	if err != nil {
		return err
	}
	return u.Unshare(off, length)
}

// SetCopySize implements vfs.Unsharer.
func (f *hookFile) SetCopySize(size uint32) error {
	u, err := f.unsharer("hint", 0, int64(size))
	if err != nil {
		return err
	}
	return u.SetCopySize(size)
}

// unsharer calls the hook for an operation, and returns the file that executes it.
func (f *hookFile) unsharer(kind string, off, length int64) (vfs.Unsharer, error) {
	u, ok := f.File.(vfs.Unsharer)
	if !ok {
		return nil, block.ErrUnsupported
	}
	return u, f.at(kind, off, length)
}
