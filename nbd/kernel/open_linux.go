package kernel

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"path/filepath"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"time"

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

const (
	pokeSize  = 4096
	pokeTries = 8
	pokePoll  = 5 * time.Millisecond
)

// Poke implements Kernel.
//
// It requests the page by read-ahead and polls the page cache, because a direct read cannot be
// cancelled.
func (l *Linux) Poke(ctx context.Context, index int, size int64) error {
	release, err := l.open(ctx, opening{Index: index, Poke: true, Size: size})
	if err == nil {
		release()
	}
	return err
}

// poke asks for a page from each queue, and then waits for all of them.
func (l *Linux) poke(ctx context.Context, fd, index int, size int64) error {
	var pages []int64
	var failure error
	for _, cpus := range l.queues(index) {
		var off int64
		var err error
		onCPUs(cpus, func() { off, err = askPage(fd, size) })
		if err != nil {
			failure = err
		}
		if err != nil || slices.Contains(pages, off) {
			continue
		}
		pages = append(pages, off)
	}
	if len(pages) == 0 {
		return failure
	}
	for _, page := range pages {
		var err error
		if !wait.Until(ctx, pokePoll, func() bool { err = cached(fd, page); return !errors.Is(err, unix.EAGAIN) }) {
			return ctx.Err()
		}
		if err != nil {
			return err
		}
		_ = unix.Fadvise(fd, page, pokeSize, unix.FADV_DONTNEED)
	}
	return nil
}

// queues returns the CPUs of each of a device's hardware queues. An empty set means any CPU.
func (l *Linux) queues(index int) (all []unix.CPUSet) {
	d := l.device(index)
	for _, q := range d.list("mq") {
		var cpus unix.CPUSet
		for c := range strings.SplitSeq(d.text("mq/"+q+"/cpu_list"), ",") {
			if n, err := strconv.Atoi(strings.TrimSpace(c)); err == nil {
				cpus.Set(n)
			}
		}
		all = append(all, cpus)
	}
	if len(all) == 0 {
		all = append(all, unix.CPUSet{})
	}
	return all
}

// onCPUs runs f pinned to cpus, or unpinned if the affinity cannot be set.
func onCPUs(cpus unix.CPUSet, f func()) {
	runtime.LockOSThread()
	var before unix.CPUSet
	pinned := cpus.Count() > 0 && unix.SchedGetaffinity(0, &before) == nil && unix.SchedSetaffinity(0, &cpus) == nil
	f()
	if !pinned || unix.SchedSetaffinity(0, &before) == nil {
		// A thread that is still pinned stays locked instead, and exits with this goroutine.
		runtime.UnlockOSThread()
	}
}

// askPage starts read-ahead of an uncached page and returns its offset.
func askPage(fd int, size int64) (int64, error) {
	pages := size / pokeSize
	if pages == 0 {
		return 0, fmt.Errorf("%w: a device of %d bytes", block.ErrUnsupported, size)
	}
	for range pokeTries {
		off := rand.Int64N(pages) * pokeSize
		_ = unix.Fadvise(fd, off, pokeSize, unix.FADV_DONTNEED)
		if cached(fd, off) == nil { // in use
			continue
		}
		return off, unix.Fadvise(fd, off, pokeSize, unix.FADV_WILLNEED)
	}
	return 0, fmt.Errorf("%w: no uncached page is available for a probe read", block.ErrUnsupported)
}

// cached reads a byte if that needs no I/O; EAGAIN if it does.
func cached(fd int, off int64) error {
	var p [1]byte
	_, err := unix.Preadv2(fd, [][]byte{p[:]}, off, unix.RWF_NOWAIT)
	return err
}
