package vfs

import (
	"errors"
	"math"
	"unsafe"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/block"
)

// The kernel's struct fiemap with room for some extents (linux/fiemap.h).
type fiemap struct {
	start, length           uint64
	flags, mapped, count, _ uint32
	extents                 [16]fiemapExtent
}

type fiemapExtent struct {
	logical, physical, length uint64
	_                         [2]uint64
	flags                     uint32
	_                         [3]uint32
}

const (
	fsIocFiemap         = 0xC020660B
	fiemapExtentLast    = 0x1
	fiemapExtentUnknown = 0x2 // no address yet, as with delayed allocation
	fiemapExtentEncoded = 0x8 // compressed, so addresses do not match offsets
	fiemapExtentShared  = 0x2000
)

// read returns the first extents of a file that overlap [pos, end).
func (m *fiemap) read(f *osFile, pos, end uint64) ([]fiemapExtent, error) {
	*m = fiemap{start: pos, length: end - pos, count: uint32(len(m.extents))}
	if _, _, errno := unix.Syscall(unix.SYS_IOCTL, uintptr(f.fd), fsIocFiemap, uintptr(unsafe.Pointer(m))); errno != 0 {
		return nil, wrap("map", f.name, errno)
	}
	return m.extents[:min(m.mapped, m.count)], nil
}

// Mapped asks for the extent map, because SEEK_HOLE calls a preallocated range a hole.
func (f *osFile) Mapped(off, length int64) (bool, error) {
	pos, end := uint64(off), uint64(off+length)
	for pos < end {
		var m fiemap
		extents, err := m.read(f, pos, end)
		if errors.Is(err, block.ErrUnsupported) {
			return false, nil
		}
		if len(extents) == 0 {
			return false, err
		}
		for _, e := range extents {
			if e.logical > pos || e.flags&fiemapExtentShared != 0 {
				return false, nil
			}
			pos = max(pos, e.logical+e.length)
			if pos < end && e.flags&fiemapExtentLast != 0 {
				return false, nil
			}
		}
	}
	return true, nil
}

func (f *osFile) Extents(dst []Extent, off int64) (n int, err error) {
	for n < len(dst) {
		var m fiemap
		extents, err := m.read(f, uint64(off), math.MaxInt64)
		if errors.Is(err, block.ErrTooLarge) { // off is at the end of the largest possible file
			break
		}
		if len(extents) == 0 {
			return n, err
		}
		for _, e := range extents[:min(len(extents), len(dst)-n)] {
			start, end := max(off, int64(e.logical)), int64(e.logical+e.length)
			if end <= start {
				return n, nil
			}
			dst[n] = Extent{Offset: start, Length: end - start}
			if e.flags&(fiemapExtentShared|fiemapExtentUnknown|fiemapExtentEncoded) == fiemapExtentShared {
				dst[n].Shared, dst[n].Physical = true, int64(e.physical)+start-int64(e.logical)
			}
			n, off = n+1, end
		}
	}
	return n, nil
}
