package transfer

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"time"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
)

// Destination is where a raw image is written: a regular file or a block device.
type Destination struct {
	Path      string
	Overwrite bool // replace an existing file, or write to a block device
}

// output is an open Destination.
type output interface {
	backup.Sink
	// resumeAt returns the offset that an earlier attempt at the same content reached, or 0.
	resumeAt(origin string, size int64) int64
	// prepare returns the offset to write from. The output reads as zeros, or as the content, there
	// and beyond. If that destroys data, it first calls verify, which reads all of the content.
	prepare(ctx context.Context, origin string, size int64, verify func() error) (int64, error)
	// checkpoint makes the bytes below offset durable, and records that if it can.
	checkpoint(offset int64) error
	// commit publishes the complete image.
	commit() error
	// commitIncomplete publishes an image that lacks some ranges, and returns its path.
	commitIncomplete() (string, error)
	// forget tells release that no later attempt can resume.
	forget()
	// release closes the output, and keeps what a later attempt can use.
	release()
}

func (d Destination) open() (output, error) {
	info, err := os.Stat(d.Path)
	switch {
	case d.Path == "" || d.Path == "-":
		return nil, fmt.Errorf("%w: name a file or a block device to write the image to", block.ErrInvalid)
	case errors.Is(err, fs.ErrNotExist):
		return openPartial(d)
	case err != nil:
		return nil, fileError(err)
	case !info.Mode().IsRegular() && !isBlockDevice(info):
		return nil, fmt.Errorf("%w: %s is neither a regular file nor a block device", block.ErrInvalid, d.Path)
	case !d.Overwrite:
		return nil, errTaken(d.Path)
	case isBlockDevice(info):
		return openRawDevice(d.Path)
	}
	return openPartial(d)
}

// openFor is open. It also checks the name that an incomplete image would get, if one is allowed.
func (d Destination) openFor(o Options) (output, error) {
	if _, err := os.Lstat(d.Path + incompleteSuffix); err == nil && o.AllowIncomplete && !d.Overwrite {
		return nil, errTaken(d.Path + incompleteSuffix)
	}
	return d.open()
}

func errTaken(path string) error {
	return fmt.Errorf("%w: %s: choose another name, or overwrite it with --force", block.ErrExists, path)
}

// Written describes a raw image that an operation wrote.
type Written struct {
	Path      string // has incompleteSuffix if a file lacks some ranges
	Size      int64
	BlockSize int
	TakenAt   time.Time // the point in time that it shows
}

// publish commits the output under the name that the result of fillOutput calls for.
func (w Written) publish(out output, result error) (_ Written, err error) {
	switch {
	case failed(result):
		return Written{}, result
	case result == nil:
		return w, out.commit()
	}
	w.Path, err = out.commitIncomplete()
	return w, cmp.Or(err, result)
}

// fillOutput writes content to an output, durably. The caller commits it.
func fillOutput(ctx context.Context, out output, origin string, size int64, write content, report backup.ProgressFunc) error {
	from, err := out.prepare(ctx, origin, size, func() error {
		return write(ctx, nowhere{}, 0, checkpointed(report, func(int64) error { return nil }))
	})
	if err != nil {
		return err
	}
	if err := write(ctx, out, from, checkpointed(report, out.checkpoint)); err != nil {
		return err
	}
	return out.checkpoint(size)
}

// nowhere is a backup.Sink that stores nothing.
type nowhere struct{}

func (nowhere) WriteAt(context.Context, []byte, int64) error { return nil }

// fileSink is a file as a backup.Sink.
type fileSink struct{ file *os.File }

func (s fileSink) WriteAt(_ context.Context, p []byte, offset int64) error {
	_, err := s.file.WriteAt(p, offset)
	return fileError(err)
}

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
