package vfs

import "golang.org/x/sys/unix"

// StartRead asks the kernel to read a range into the page cache, so that a later read waits less.
// It does not wait for the transfer, but a full device queue blocks it.
func StartRead(f File, off, length int64) {
	if file, ok := f.(*osFile); ok {
		_ = unix.Fadvise(file.fd, off, length, unix.FADV_WILLNEED) // the later read reports errors
	}
}
