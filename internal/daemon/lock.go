package daemon

import (
	"errors"
	"fmt"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/filelock"
)

// LockDir locks a directory until unlock is called or the process exits for any reason. ErrInUse
// names the process that holds the lock.
//
// Acquiring the lock must prove that the previous server is dead. A server takes it before touching
// any state, so a second one cannot start while the first is merely suspended.
func LockDir(dir string) (unlock func() error, err error) {
	f, holder, err := filelock.Dir(dir)
	if errors.Is(err, filelock.ErrHeld) {
		return nil, fmt.Errorf("%w: another server (process %s) uses %s: stop it, or choose another directory",
			block.ErrInUse, holder, dir)
	}
	if err != nil {
		return nil, fmt.Errorf("%w: locking %s: %w", block.ErrUnavailable, dir, err)
	}
	return f.Close, nil
}
