package kernel

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/wait"
	"golang.org/x/sys/unix"
)

// lanes serializes operations on each volume, across all processes that share a state directory.
type lanes struct {
	dir string

	mu sync.Mutex
	of map[block.VolumeID]*lane // locks that are held or awaited
}

type lane struct {
	turn  chan struct{} // cap 1
	users int           // holders and waiters; guarded by lanes.mu
	yield func()        // asks background work to release the lock; guarded by lanes.mu
}

// enter acquires the volume's lock, and asks its holder to yield. For work that yields, the
// returned context ends when another caller wants the lock.
func (ls *lanes) enter(ctx context.Context, id block.VolumeID, yields bool) (_ context.Context, leave func(), err error) {
	if ctx.Err() != nil {
		return nil, nil, fmt.Errorf("%w: volume %s: %w", block.ErrUnavailable, id, ctx.Err())
	}
	ls.mu.Lock()
	l := ls.of[id]
	if l == nil {
		l = &lane{turn: make(chan struct{}, 1)}
		ls.of[id] = l
	}
	l.users++
	if l.yield != nil {
		l.yield()
	}
	ls.mu.Unlock()
	forget := func() {
		ls.mu.Lock()
		defer ls.mu.Unlock()
		if l.users--; l.users == 0 {
			delete(ls.of, id)
		}
	}
	select {
	case l.turn <- struct{}{}:
	case <-ctx.Done():
		forget()
		return nil, nil, fmt.Errorf("%w: another call is working on volume %s: %w", block.ErrUnavailable, id, ctx.Err())
	}
	unlock, err := lockByte(ctx, filepath.Join(ls.dir, "lock"), id)
	if err != nil {
		<-l.turn
		forget()
		return nil, nil, err
	}
	ctx, cancel := context.WithCancel(ctx)
	if yields {
		ls.mu.Lock()
		l.yield = cancel
		if l.users > 1 {
			cancel()
		}
		ls.mu.Unlock()
	}
	return ctx, func() {
		ls.mu.Lock()
		l.yield = nil
		ls.mu.Unlock()
		cancel()
		unlock()
		<-l.turn
		forget()
	}, nil
}

const lockPoll = 20 * time.Millisecond

// lockByte locks the volume's byte of a file until unlock is called or the process exits. Two
// volumes may map to the same byte, which only makes them wait for each other.
func lockByte(ctx context.Context, path string, id block.VolumeID) (unlock func(), err error) {
	f, err := os.OpenFile(path, os.O_RDWR|os.O_CREATE, 0o600)
	if errors.Is(err, fs.ErrNotExist) { // the directory was removed
		if err = os.MkdirAll(filepath.Dir(path), 0o700); err == nil {
			f, err = os.OpenFile(path, os.O_RDWR|os.O_CREATE, 0o600)
		}
	}
	if err != nil {
		return nil, fmt.Errorf("%w: %w", block.ErrUnavailable, err)
	}
	byteRange := unix.Flock_t{
		Type: unix.F_WRLCK, Len: 1,
		Start: int64(binary.BigEndian.Uint64(id.UUID[8:]) & (1<<62 - 1)),
	}
	for {
		err := unix.FcntlFlock(f.Fd(), unix.F_OFD_SETLK, &byteRange)
		if err == nil {
			return func() { _ = f.Close() }, nil
		}
		if !errors.Is(err, unix.EAGAIN) && !errors.Is(err, unix.EACCES) {
			_ = f.Close()
			return nil, fmt.Errorf("%w: locking %s: %w", block.ErrUnavailable, path, err)
		}
		if !wait.Sleep(ctx, lockPoll) {
			_ = f.Close()
			return nil, fmt.Errorf("%w: another process is working on volume %s: %w", block.ErrUnavailable, id, ctx.Err())
		}
	}
}
