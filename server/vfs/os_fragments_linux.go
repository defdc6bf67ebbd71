package vfs

import (
	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/block"
)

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
