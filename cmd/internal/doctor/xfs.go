package doctor

import (
	"unsafe"

	"golang.org/x/sys/unix"
)

// xfsGeometry mirrors struct xfs_fsop_geom_v1 of the kernel's xfs_fs.h, on 64-bit machines.
type xfsGeometry struct {
	_     [92]byte
	flags uint32
	_     [16]byte
}

const (
	xfsGetGeometry = 0x80705864 // XFS_IOC_FSGEOMETRY_V1, which needs no privilege
	xfsHasRmapbt   = 1 << 19
)

// reverseMapping warns if a directory is on XFS with rmapbt. It has no finding for another file
// system, or for a directory that it cannot open.
func reverseMapping(dir string) []Finding {
	fd, err := unix.Open(dir, unix.O_RDONLY|unix.O_DIRECTORY|unix.O_CLOEXEC, 0)
	if err != nil {
		return nil
	}
	defer unix.Close(fd)
	var g xfsGeometry
	if _, _, errno := unix.Syscall(unix.SYS_IOCTL, uintptr(fd), xfsGetGeometry, uintptr(unsafe.Pointer(&g))); errno != 0 {
		return nil
	}
	findings := ok("off")
	if g.flags&xfsHasRmapbt != 0 {
		findings = found(Warning, "XFS was made with rmapbt=1, so clones of fragmented volumes can take more space and time",
			"while the disk holds no data, format it with `mkfs.xfs -m reflink=1,rmapbt=0`; otherwise keep more space free, or replace the disk")
	}
	findings[0].Check = "rmapbt"
	return findings
}
