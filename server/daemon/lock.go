package daemon

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"

	"github.com/gabion-storage/gabion/server/block"
)

// LockDir locks a directory until unlock is called or the process exits for any reason. ErrInUse
// names the process that holds the lock.
//
// Acquiring the lock must prove that the previous server is dead. A server takes it before touching
// any state, so a second one cannot start while the first is merely suspended.
func LockDir(dir string) (unlock func() error, err error) {
	f, err := os.OpenFile(filepath.Join(dir, "lock"), os.O_RDWR|os.O_CREATE, 0o600)
	if err != nil {
		return nil, fmt.Errorf("%w: locking %s: %w", block.ErrUnavailable, dir, err)
	}
	if err := syscall.Flock(int(f.Fd()), syscall.LOCK_EX|syscall.LOCK_NB); err != nil {
		holder := make([]byte, 20)
		n, _ := f.ReadAt(holder, 0)
		_ = f.Close()
		if !errors.Is(err, syscall.EWOULDBLOCK) {
			return nil, fmt.Errorf("%w: locking %s: %w", block.ErrUnavailable, dir, err)
		}
		return nil, fmt.Errorf("%w: another server (process %s) uses %s: stop it, or choose another directory",
			block.ErrInUse, strings.TrimSpace(string(holder[:n])), dir)
	}
	if err := f.Truncate(0); err == nil {
		_, _ = fmt.Fprintln(f, os.Getpid()) // only informational: start even on a full disk
	}
	return f.Close, nil
}
