package kernel

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/wait"
	"golang.org/x/sys/unix"
)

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
