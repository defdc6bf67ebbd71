package vfs

import (
	"errors"
	"fmt"
	"math"
	"os"
	"slices"
	"sync"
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

const (
	fiemapExtentUnwritten = 0x800
	// The flags that leave an extent's address meaningful.
	fiemapExtentPlain = fiemapExtentLast | fiemapExtentUnwritten | fiemapExtentShared
)

func (f *osFile) Addresses(dst []Address, off int64) error {
	for n := range dst {
		dst[n] = AddressZeros
	}
	start, end := uint64(off), uint64(off)+uint64(len(dst))*AddressedBlock
	var m fiemap
	for pos := start; pos < end; {
		extents, err := m.read(f, pos, end)
		if len(extents) == 0 {
			return err
		}
		for _, e := range extents {
			e.locate(dst, start)
			pos = max(pos+1, e.logical+e.length)
		}
	}
	return nil
}

// locate sets the addresses of the extent's blocks in dst, which begins at the offset start.
func (e fiemapExtent) locate(dst []Address, start uint64) {
	stop := e.logical + e.length
	end := min(stop, start+uint64(len(dst))*AddressedBlock)
	for at := max(e.logical, start) / AddressedBlock * AddressedBlock; at < end; at += AddressedBlock {
		a := &dst[(at-start)/AddressedBlock]
		switch partial := at < e.logical || at+AddressedBlock > stop; {
		case partial, e.flags&^fiemapExtentPlain != 0:
			*a = AddressUnknown
		case e.flags&fiemapExtentUnwritten != 0:
			*a = AddressZeros
		case e.flags&fiemapExtentShared == 0:
			*a = AddressPrivate
		default:
			*a = Address(e.physical + at - e.logical)
		}
	}
}

func (f *osFile) Fragments(dst []Fragment, off, end int64) (n int, err error) {
	var m fiemap
	for n < len(dst) && off < end {
		extents, err := m.read(f, uint64(off), uint64(end))
		for _, e := range extents[:min(len(extents), len(dst)-n)] {
			from, to := max(off, int64(e.logical)), min(end, int64(e.logical+e.length))
			if to <= from {
				return n, nil
			}
			dst[n] = Fragment{Offset: from, End: to, Unwritten: e.flags&fiemapExtentUnwritten != 0, Shared: e.flags&fiemapExtentShared != 0}
			n, off = n+1, to
		}
		if len(extents) < len(m.extents) {
			return n, err
		}
	}
	return n, nil
}

// Deduplicate reads ahead, because the kernel compares in the page cache even for a direct file, and
// would wait for the device once per page.
func (f *osFile) Deduplicate(src File, srcOff, off, length int64) error {
	s, ok := src.(*osFile)
	if !ok {
		return &OpError{Op: "deduplicate", Name: f.name, Kind: block.ErrUnsupported}
	}
	f.StartRead(off, length)
	r := unix.FileDedupeRange{
		Src_offset: uint64(srcOff), Src_length: uint64(length),
		Info: []unix.FileDedupeRangeInfo{{Dest_fd: int64(f.fd), Dest_offset: uint64(off)}},
	}
	err := f.exclusivelyWith(s, func() error { return unix.IoctlFileDedupeRange(s.fd, &r) })
	if status := r.Info[0].Status; err == nil && status < 0 {
		err = unix.Errno(-status)
	}
	if f.direct {
		_ = unix.Fadvise(f.fd, off, length, unix.FADV_DONTNEED)
	}
	return wrap("deduplicate", f.name, err)
}

// unshareSupport says how well a kernel implements FALLOC_FL_UNSHARE_RANGE.
type unshareSupport uint8

const (
	unshareUnsafe    unshareSupport = iota
	unshareByPage                   // it waits for the device once per uncached page
	unshareEfficient                // it reads large folios
)

var kernelUnshare = sync.OnceValue(func() unshareSupport {
	var u unix.Utsname
	_ = unix.Uname(&u) // an empty release counts as unsafe
	return unshareSupportOf(unix.ByteSliceToString(u.Release[:]), os.Getpagesize())
})

// unshareSupportOf judges a kernel by its release, such as "6.1.0-18-amd64". Before 5.15, an
// unshare can fail with EIO on a healthy device. With pages larger than a block, it may rewrite
// private blocks in place, which a power cut could tear.
func unshareSupportOf(release string, pageSize int) unshareSupport {
	var major, minor int
	_, err := fmt.Sscanf(release, "%d.%d", &major, &minor)
	switch {
	case err != nil, pageSize != AddressedBlock, major < 5, major == 5 && minor < 15:
		return unshareUnsafe
	case major == 5, major == 6 && minor < 6:
		return unshareByPage
	}
	return unshareEfficient
}

func (f *osFile) BlockStates(dst []BlockState, off int64) (fragments int, err error) {
	var addresses [256]Address
	next := AddressUnknown // that would continue the current fragment
	for states := range slices.Chunk(dst, len(addresses)) {
		if err := f.Addresses(addresses[:len(states)], off); err != nil {
			return 0, err
		}
		for n, a := range addresses[:len(states)] {
			if states[n] = a.state(); states[n] == Shared && a != next {
				fragments++
			}
			next = a + AddressedBlock
		}
		off += int64(len(states)) * AddressedBlock
	}
	return fragments, nil
}

func (a Address) state() BlockState {
	switch {
	case a >= 0:
		return Shared
	case a == AddressZeros:
		return Empty
	}
	return Private
}

// Unshare makes the kernel copy through the page cache, even for a direct file.
func (f *osFile) Unshare(off, length int64) error {
	switch kernelUnshare() {
	case unshareUnsafe:
		return block.ErrUnsupported
	case unshareByPage:
		f.StartRead(off, length)
	case unshareEfficient: // reading ahead would fill the cache with small pages, and halve the speed
	}
	err := f.fallocate(unix.FALLOC_FL_UNSHARE_RANGE|unix.FALLOC_FL_KEEP_SIZE, off, length)
	if f.direct {
		_ = unix.Fadvise(f.fd, off, length, unix.FADV_DONTNEED)
	}
	return wrap("unshare", f.name, err)
}

// fsxattr is the kernel's struct fsxattr (linux/fs.h).
type fsxattr struct {
	flags      uint32
	_          [3]uint32
	cowExtSize uint32
	_          [8]byte
}

const (
	fsIocGetXattr     = 0x801C581F
	fsIocSetXattr     = 0x401C5820
	fsXflagCowExtSize = 0x10000
)

// SetCopySize sets XFS's CoW extent size hint.
func (f *osFile) SetCopySize(size uint32) error {
	var attr fsxattr
	if err := f.xattr(fsIocGetXattr, &attr); err != nil || attr.cowExtSize == size {
		return err
	}
	attr.flags |= fsXflagCowExtSize
	attr.cowExtSize = size
	return f.xattr(fsIocSetXattr, &attr)
}

func (f *osFile) xattr(request uintptr, attr *fsxattr) error {
	if _, _, errno := unix.Syscall(unix.SYS_IOCTL, uintptr(f.fd), request, uintptr(unsafe.Pointer(attr))); errno != 0 {
		return wrap("hint", f.name, errno)
	}
	return nil
}
