package vfs

import "golang.org/x/sys/unix"

// StartWriteBack asks the kernel to write a range's dirty pages to the device, so that a later sync
// has less to do. It does not wait for them and makes nothing durable. That sync reports any error.
func StartWriteBack(f File, off, length int64) {
	if f, ok := f.(*osFile); ok && !f.direct {
		// Without a WAIT flag, the call does not consume the file's write-back error.
		_ = unix.SyncFileRange(f.fd, off, length, unix.SYNC_FILE_RANGE_WRITE)
	}
}
