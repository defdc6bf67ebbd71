package vfs

import (
	"fmt"
	"os"
	"slices"
	"sync"
	"unsafe"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/block"
)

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
