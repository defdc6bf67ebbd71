package chain

import (
	"errors"
	"io"
	"slices"
	"strconv"
	"sync/atomic"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/vfs"
)

// Number names a layer, a segment or a journal within its chain. It is never 0.
type Number uint32

func (n Number) String() string { return strconv.FormatUint(uint64(n), 10) }

// copiesOf returns the names of a file that is stored twice.
func copiesOf(name string) []string { return []string{name + ".a", name + ".b"} }

// directory gives access to a chain's files.
type directory struct {
	Config
	last atomic.Uint32 // the highest Number in use
}

func (d *directory) newNumber() Number { return Number(d.last.Add(1)) }

func (d *directory) in(use func(vfs.Dir) error) error {
	dir, err := d.OpenDir()
	if err != nil {
		return err
	}
	defer dir.Close()
	return use(dir)
}

// open returns a file for the caller to release.
func (d *directory) open(name string, flag vfs.Flag) (h *handle, err error) {
	key := fileKey{d, name}
	if h = d.Cache.file(key); h != nil {
		return h, nil
	}
	err = d.in(func(dir vfs.Dir) error {
		f, err := dir.Open(name, flag|d.LogFlags&vfs.ReadOnly)
		if err == nil {
			h = d.Cache.addFile(key, f)
		}
		return err
	})
	return h, err
}

// unlink removes those of the files that exist, without a sync.
func (d *directory) unlink(names []string) error {
	if len(names) == 0 {
		return nil
	}
	defer d.Cache.dropFiles(func(key fileKey) bool { return key.dir == d && slices.Contains(names, key.name) })
	return d.in(func(dir vfs.Dir) error {
		for _, name := range names {
			if err := dir.Unlink(name); err != nil && !errors.Is(err, block.ErrNotFound) {
				return err
			}
		}
		return nil
	})
}

// unlessDamage returns nil if a read has failed because only that part of the file is damaged.
func (d *directory) unlessDamage(err error) error {
	switch {
	case errors.Is(err, block.ErrNotFound), errors.Is(err, io.EOF):
		return nil
	case errors.Is(err, block.ErrIO):
		return d.Device.ReadFailed(err)
	}
	return err
}

// readTwice repeats a read that fails with ErrIO, so that a single error costs no metadata. It
// returns the number of those errors, and otherwise is like unlessDamage.
func (d *directory) readTwice(read func() error) (failures int, err error) {
	for ; failures < 2 && err == nil; failures++ {
		failure := read()
		if err = d.unlessDamage(failure); !errors.Is(failure, block.ErrIO) {
			break
		}
	}
	return failures, err
}

// readPage is readTwice for a page. One that is missing or unreadable becomes zeros, which are not
// valid.
func (d *directory) readPage(name string, flag vfs.Flag, p []byte, off int64) (failures int, err error) {
	return d.readTwice(func() error {
		f, err := d.open(name, flag)
		if err == nil {
			_, err = f.ReadAt(p, off)
			f.release()
		}
		if err != nil {
			clear(p)
		}
		return err
	})
}
