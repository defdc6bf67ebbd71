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

// Partial opens or creates a file that its writer renames when it is whole, and locks it. It
// returns ErrHeld also if the previous holder has just renamed or removed the file. On a file
// system without locks it succeeds without one.
func Partial(path string) (*os.File, error) {
	f, err := os.OpenFile(path, os.O_RDWR|os.O_CREATE|syscall.O_NOFOLLOW, 0o600)
	if err != nil {
		return nil, err
	}
	if errors.Is(Try(f), ErrHeld) || !hasItsName(f) {
		return nil, errors.Join(ErrHeld, f.Close())
	}
	return f, nil
}

func hasItsName(f *os.File) bool {
	opened, err := f.Stat()
	if err != nil {
		return false
	}
	named, err := os.Lstat(f.Name())
	return err == nil && os.SameFile(opened, named)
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
