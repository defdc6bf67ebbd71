package loopdisk

import (
	"errors"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"

	"golang.org/x/sys/unix"
)

// Occupy imitates another program on the disk. It keeps so many bytes of direct writes in flight
// until stop is called, so every other request waits for them. It takes no name on the disk.
func (d *Disk) Occupy(bytes int64) (stop func() error, err error) {
	const size = 512 << 10 // a loop device queues 128 requests
	writers := (bytes + size - 1) / size
	path := filepath.Join(d.Point, "foreign")
	f, err := os.OpenFile(path, os.O_CREATE|os.O_EXCL|os.O_WRONLY|unix.O_DIRECT, 0o600)
	if err != nil {
		return nil, err
	}
	data, err := unix.Mmap(-1, 0, size, unix.PROT_READ, unix.MAP_ANON|unix.MAP_PRIVATE) // aligned
	// Gaps keep the kernel from merging the writes.
	if err := errors.Join(err, os.Remove(path), unix.Fallocate(int(f.Fd()), 0, 0, 2*writers*size)); err != nil {
		return nil, errors.Join(err, f.Close())
	}
	var stopped atomic.Bool
	var running sync.WaitGroup
	failures := make([]error, writers)
	for i := range writers {
		running.Go(func() {
			for failures[i] == nil && !stopped.Load() {
				_, failures[i] = f.WriteAt(data, 2*i*size)
			}
		})
	}
	return sync.OnceValue(func() error {
		stopped.Store(true)
		running.Wait()
		return errors.Join(errors.Join(failures...), f.Close(), unix.Munmap(data))
	}), nil
}
