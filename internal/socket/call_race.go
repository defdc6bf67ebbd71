//go:build race

package socket

import (
	"errors"
	"syscall"
)

// syscall.Read and syscall.Write tell the race detector that a write happens before the matching
// read. Raw system calls do not.

func read(fd int, p []byte) (int, syscall.Errno)  { return split(syscall.Read(fd, p)) }
func write(fd int, p []byte) (int, syscall.Errno) { return split(syscall.Write(fd, p)) }

func split(n int, err error) (_ int, errno syscall.Errno) {
	errors.As(err, &errno)
	return n, errno
}
