package lab

import (
	"bytes"
	"encoding/binary"
	"os"
	"sync"
	"sync/atomic"

	"golang.org/x/sys/unix"
)

const bulkSize = 1 << 20

// Bulk keeps direct writes of 1 MiB in flight on a block device, each to a range of its own.
type Bulk struct {
	t       *T
	path    string
	buffers []byte // what each range holds after its last write
	written atomic.Int64
	stopped atomic.Bool
	writers sync.WaitGroup
}

// Bulk starts so many writers. An error of a write fails the scenario.
func (t *T) Bulk(path string, depth int) *Bulk {
	f, err := os.OpenFile(path, os.O_WRONLY|unix.O_DIRECT, 0)
	t.Check(err, "the bulk writer's device")
	b := &Bulk{t: t, path: path}
	b.buffers, err = unix.Mmap(-1, 0, depth*bulkSize, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_ANON|unix.MAP_PRIVATE)
	t.Check(err, "the bulk writer's memory")
	for i := range depth {
		b.writers.Go(func() { b.write(f, i*bulkSize) })
	}
	t.Cleanup(func() {
		b.Stop()
		b.Wait()
		_, _ = f.Close(), unix.Munmap(b.buffers)
	})
	return b
}

func (b *Bulk) write(f *os.File, off int) {
	p := b.buffers[off:][:bulkSize]
	for count := uint64(1); !b.stopped.Load(); count++ {
		for at := 0; at < len(p); at += loadBlock { // more would cost the emulator too much
			binary.LittleEndian.PutUint64(p[at:], count<<32|uint64(off+at))
		}
		if _, err := f.WriteAt(p, int64(off)); err != nil {
			b.t.Errorf("a bulk write: %v", err)
			return
		}
		b.written.Add(bulkSize)
	}
}

// Written returns the acknowledged bytes.
func (b *Bulk) Written() int64 { return b.written.Load() }

// Stop lets no further write begin.
func (b *Bulk) Stop() { b.stopped.Store(true) }

// Wait returns when the writes in flight at Stop have ended.
func (b *Bulk) Wait() { b.writers.Wait() }

// Verify compares the device with the last writes, after Wait.
func (b *Bulk) Verify() {
	got, err := ReadDirect(b.path, 0, len(b.buffers))
	b.t.Check(err, "reading the bulk writes back")
	if !bytes.Equal(got, b.buffers) {
		b.t.Errorf("%s differs from its last writes", b.path)
	}
}
