package vfs

import "golang.org/x/sys/unix"

var _ Preallocator = (*osFile)(nil)

// Allocate implements Preallocator.
func (f *osFile) Allocate(off, length int64) error {
	return wrap("allocate", f.name, f.fallocate(unix.FALLOC_FL_KEEP_SIZE, off, length))
}

// WriteOut implements Preallocator.
func (f *osFile) WriteOut(off, length int64) error {
	if err := f.writeBack(off, length); err != nil {
		return wrap("write out", f.name, err)
	}
	_ = unix.Fadvise(f.fd, off, length, unix.FADV_DONTNEED) // the pages only take memory
	return nil
}
