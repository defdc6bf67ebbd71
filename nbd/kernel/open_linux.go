package kernel

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"strconv"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/child"
	"github.com/gabion-storage/gabion/internal/wait"
)

// opening describes one open of a device. The last close of a device waits uninterruptibly for its
// requests, and an open waits for such a close. A daemon therefore leaves both to its worker.
type opening struct {
	Sys, Dev  string // as in Linux
	Index     int
	Exclusive bool
	Poke      bool  // request a page from each queue, and wait for them
	Size      int64 // of the device, for Poke
}

func openCall() child.Call[opening, struct{}] {
	return child.Call[opening, struct{}]{
		Name:      "open a device",
		Sentinels: []error{block.ErrUnavailable, block.ErrPrecondition, block.ErrInUse, block.ErrUnsupported},
		Func:      func(ctx context.Context, o opening) (struct{}, error) { return struct{}{}, o.hold(ctx) },
	}
}

func init() { openCall().Register() }

// open opens a device for reading until release, which does not wait for the close. If ctx ends
// first, the device is closed when the open completes.
func (l *Linux) open(ctx context.Context, o opening) (release func(), _ error) {
	o.Sys, o.Dev = l.sys, l.dev
	held, cancel := context.WithCancel(context.Background())
	var err error
	if !wait.For(ctx, func() { _, err = openCall().RunContext(held, o) }) {
		cancel()
		return nil, notAnswering(o.Index, ctx.Err())
	}
	if err != nil {
		cancel()
		return nil, err
	}
	return cancel, nil
}

// hold opens the device, and closes it when ctx ends.
func (o opening) hold(ctx context.Context) error {
	path, flags := filepath.Join(o.Dev, devicePrefix+strconv.Itoa(o.Index)), unix.O_RDONLY|unix.O_CLOEXEC
	if o.Exclusive {
		flags |= unix.O_EXCL
	}
	fd, err := unix.Open(path, flags, 0)
	switch {
	case errors.Is(err, unix.ENOENT), errors.Is(err, unix.ENXIO):
		return fmt.Errorf("%w: no usable %s: this process needs the host's /dev", block.ErrPrecondition, path)
	case errors.Is(err, unix.EBUSY):
		return fmt.Errorf("%w: nbd%d is mounted or held, perhaps in another mount namespace", block.ErrInUse, o.Index)
	case err != nil:
		return fmt.Errorf("opening nbd%d: %w", o.Index, refused(err))
	}
	if o.Poke {
		err = (&Linux{sys: o.Sys}).poke(ctx, fd, o.Index, o.Size)
	}
	context.AfterFunc(ctx, func() { _ = unix.Close(fd) })
	if err != nil {
		return notAnswering(o.Index, err)
	}
	return nil
}

func notAnswering(index int, cause error) error {
	return fmt.Errorf("%w: nbd%d does not answer: %w", block.ErrUnavailable, index, cause)
}
