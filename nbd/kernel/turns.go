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

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/wait"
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

// watchdog is how long a netlink call may take before its device's sockets are destroyed.
const watchdog = 2 * time.Second

// calls makes the kernel's netlink calls, one at a time.
type calls struct {
	turn    chan struct{} // cap 1
	running wait.Group
}

// call is one netlink call.
type call struct {
	name    string
	do      func() error
	rescue  func() // may unblock a hanging call; nil: it can only be waiting for another call
	abandon func() // runs after do if the caller stopped waiting; may be nil
}

// do queues a call and waits for its result. If ctx ends first, a queued call is never issued, and
// a running call yields ErrUnknown.
func (c *calls) do(ctx context.Context, call call) error {
	if ctx.Err() != nil { // otherwise the select could wrongly report a busy driver
		return fmt.Errorf("%w: %s: %w", block.ErrUnavailable, call.name, ctx.Err())
	}
	select {
	case c.turn <- struct{}{}:
	case <-ctx.Done():
		return fmt.Errorf("%w: %s: the driver is busy with another device: %w", block.ErrUnavailable, call.name, ctx.Err())
	}
	if ctx.Err() != nil {
		<-c.turn
		return fmt.Errorf("%w: %s: %w", block.ErrUnavailable, call.name, ctx.Err())
	}
	left := make(chan struct{})
	done := make(chan error)
	c.running.Go(func() {
		err := call.run()
		select {
		case done <- err:
		case <-left:
			if call.abandon != nil {
				call.abandon()
			}
		}
		<-c.turn // released last, so that the next call sees no leftovers of this one
	})
	select {
	case err := <-done:
		return err
	case <-ctx.Done():
		close(left)
		return fmt.Errorf("%w: %s: the driver has not answered yet: %w", block.ErrUnknown, call.name, ctx.Err())
	}
}

// run makes the call and invokes rescue periodically while it hangs, even if the caller has left,
// because it blocks all other calls.
func (c call) run() error {
	done := make(chan error, 1)
	go func() { done <- c.do() }()
	tick := time.Tick(watchdog)
	for {
		select {
		case err := <-done:
			return err
		case <-tick:
			if c.rescue != nil {
				c.rescue()
			}
		}
	}
}
