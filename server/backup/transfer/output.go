package transfer

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"time"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/atomicfile"
	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/filelock"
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
	// The write-back begins now, so that a checkpoint has little to wait for. Its sync reports any error.
	_ = unix.SyncFileRange(int(s.file.Fd()), offset, int64(len(p)), unix.SYNC_FILE_RANGE_WRITE)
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

// partialSuffix is added to the name of an image file until it is whole.
const partialSuffix = ".gabion-partial"

// incompleteSuffix is added to the name of a finished image that lacks some ranges, as by a rescue.
const incompleteSuffix = ".incomplete"

// recordSize is the length of the record that follows the image in a partial file.
const recordSize = 8 + sha256.Size

// partial is a sparse file that gets its name only when it is whole.
type partial struct {
	fileSink
	to     Destination
	origin string
	size   int64
	saved  int64 // the offset in the record
	whole  bool  // commit has completed it, and may have renamed it
}

func openPartial(to Destination) (output, error) {
	if target, err := filepath.EvalSymlinks(to.Path); err == nil { // replace a link's target, not the link
		to.Path = target
	}
	file, err := filelock.Partial(to.Path + partialSuffix)
	if errors.Is(err, filelock.ErrHeld) {
		return nil, fmt.Errorf("%w: another process is writing %s", block.ErrInUse, to.Path)
	} else if err != nil {
		return nil, fileError(err)
	}
	return &partial{fileSink: fileSink{file}, to: to}, nil
}

// encodeRecord returns the record of an offset. Its digest binds the offset to the content.
func encodeRecord(origin string, size, offset int64) []byte {
	sum := sha256.Sum256(fmt.Appendf(nil, "gabion partial image 1\x00%s\x00%d\x00%d", origin, size, offset))
	return append(binary.BigEndian.AppendUint64(nil, uint64(offset)), sum[:]...)
}

// decodeRecord returns the offset in a record, or 0 if it is damaged or belongs to other content.
func decodeRecord(record []byte, origin string, size int64) int64 {
	if len(record) != recordSize {
		return 0
	}
	offset := int64(binary.BigEndian.Uint64(record))
	if offset < 0 || offset > size || !bytes.Equal(record, encodeRecord(origin, size, offset)) {
		return 0
	}
	return offset
}

func (p *partial) resumeAt(origin string, size int64) int64 {
	record := make([]byte, recordSize)
	if _, err := p.file.ReadAt(record, size); err != nil {
		return 0
	}
	return decodeRecord(record, origin, size)
}

func (p *partial) prepare(_ context.Context, origin string, size int64, _ func() error) (int64, error) {
	p.origin, p.size, p.saved = origin, size, p.resumeAt(origin, size)
	if p.saved > 0 {
		return p.saved, nil
	}
	if err := p.file.Truncate(0); err != nil {
		return 0, fileError(err)
	}
	return 0, p.checkpoint(0) // fails early if the file system cannot hold so large a file
}

// adopt records that the file, which has been changed to match, holds other content up to its offset.
func (p *partial) adopt(origin string, size, offset int64) error {
	p.origin, p.size = origin, size
	return p.checkpoint(offset)
}

func (p *partial) readAt(_ context.Context, data []byte, offset int64) error {
	_, err := p.file.ReadAt(data, offset)
	return fileError(err)
}

func (p *partial) checkpoint(offset int64) error {
	if err := p.file.Sync(); err != nil {
		return fileError(err)
	}
	p.saved = offset
	_, err := p.file.WriteAt(encodeRecord(p.origin, p.size, offset), p.size)
	return fileError(err)
}

func (p *partial) commit() error {
	if err := p.file.Truncate(p.size); err != nil {
		return fileError(err)
	}
	if err := p.file.Sync(); err != nil {
		return fileError(err)
	}
	p.whole = true
	if p.to.Overwrite {
		return fileError(atomicfile.Rename(p.file.Name(), p.to.Path))
	}
	err := atomicfile.RenameNew(p.file.Name(), p.to.Path)
	if errors.Is(err, fs.ErrExist) {
		return fmt.Errorf("%w: %s appeared while the image was written: the image is in %s", block.ErrExists, p.to.Path, p.file.Name())
	}
	return fileError(err)
}

func (p *partial) commitIncomplete() (string, error) {
	p.to.Path += incompleteSuffix
	return p.to.Path, p.commit()
}

func (p *partial) forget() { p.saved = 0 }

// release removes a file that holds nothing to resume from. A failure only leaves it behind.
func (p *partial) release() {
	info, err := p.file.Stat()
	if err == nil && !p.whole && (info.Size() == 0 || p.origin != "" && p.saved == 0) {
		_ = os.Remove(p.file.Name())
	}
	_ = p.file.Close() // checkpoint has reported any write error
}
