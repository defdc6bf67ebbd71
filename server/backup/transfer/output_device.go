package transfer

import (
	"context"
	"fmt"
	"io"
	"io/fs"
	"os"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/block"
)

// zeroStep is how much of a device is zeroed between two checks for an interruption.
const zeroStep = 256 << 20

// rawDevice is a block device as an output. It has no room for a record, so it never resumes.
type rawDevice struct{ fileSink }

// openRawDevice opens a block device exclusively, which fails while it is mounted.
func openRawDevice(path string) (output, error) {
	file, err := os.OpenFile(path, os.O_WRONLY|os.O_EXCL, 0)
	if err != nil {
		return nil, fileError(err)
	}
	return rawDevice{fileSink{file}}, nil
}

func (rawDevice) resumeAt(string, int64) int64 { return 0 }

func (d rawDevice) prepare(ctx context.Context, _ string, size int64, verify func() error) (int64, error) {
	length, err := d.file.Seek(0, io.SeekEnd)
	if err != nil {
		return 0, fileError(err)
	}
	if length < size {
		return 0, fmt.Errorf("%w: %s has %d bytes, but the image has %d: choose a larger device", block.ErrNoSpace, d.file.Name(), length, size)
	}
	if err := verify(); failed(err) {
		return 0, err
	}
	for at := int64(0); at < size && ctx.Err() == nil; at += zeroStep {
		// Punching a hole keeps a thin device thin, but only some devices can do it.
		fd, n := int(d.file.Fd()), min(zeroStep, size-at)
		if unix.Fallocate(fd, unix.FALLOC_FL_PUNCH_HOLE|unix.FALLOC_FL_KEEP_SIZE, at, n) == nil {
			continue
		}
		if err := unix.Fallocate(fd, unix.FALLOC_FL_ZERO_RANGE|unix.FALLOC_FL_KEEP_SIZE, at, n); err != nil {
			return 0, fileError(&fs.PathError{Op: "zero", Path: d.file.Name(), Err: err})
		}
	}
	return 0, ctx.Err()
}

func (d rawDevice) checkpoint(int64) error { return fileError(d.file.Sync()) }

func (rawDevice) commit() error { return nil }

func (d rawDevice) commitIncomplete() (string, error) { return d.file.Name(), fileError(d.file.Sync()) }

func (rawDevice) forget() {}

func (d rawDevice) release() { _ = d.file.Close() } // checkpoint has reported any write error
