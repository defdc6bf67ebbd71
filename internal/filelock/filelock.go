// Package filelock takes exclusive locks that end when the file is closed or the process exits.
package filelock

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"
)

// ErrHeld means that another open file holds the lock.
var ErrHeld = errors.New("locked by another process")

// Try locks an open file or directory without waiting.
func Try(f *os.File) error {
	err := syscall.Flock(int(f.Fd()), syscall.LOCK_EX|syscall.LOCK_NB)
	if errors.Is(err, syscall.EWOULDBLOCK) {
		return ErrHeld
	}
	return err
}

// Dir locks a directory through its file "lock". With ErrHeld, holder is the process id of the owner.
func Dir(dir string) (lock *os.File, holder string, err error) {
	f, err := os.OpenFile(filepath.Join(dir, "lock"), os.O_RDWR|os.O_CREATE, 0o600)
	if err != nil {
		return nil, "", err
	}
	if err := Try(f); err != nil {
		defer f.Close()
		pid := make([]byte, 20)
		n, _ := f.ReadAt(pid, 0)
		return nil, strings.TrimSpace(string(pid[:n])), err
	}
	if f.Truncate(0) == nil {
		_, _ = fmt.Fprintln(f, os.Getpid()) // only informational, so a full disk is no error
	}
	return f, "", nil
}
