package transfer

import (
	"bufio"
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"iter"
	"math"
	"os"
	"path/filepath"
	"time"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
)

const standardInput = "standard input"

// Input is an open raw image to import.
type Input struct {
	file   *os.File
	name   string // in messages
	raw    bool
	opened fs.FileInfo
	pipe   bool  // the file cannot be read again
	device bool  // it is a block device
	length int64 // of the file; 0 for a pipe
	size   int64 // of the image, rounded up to a volume's size; 0 while it is unknown

	compressed bool
	unread     *bufio.Reader // the stream of a pipe, until the import takes it

	origin     string
	identified bool // origin identifies the content, and not only where it comes from
	luks       bool

	head         []byte // the image's first headSize bytes
	header       header // the main one in head
	deviceSector uint32 // the logical sector size of the image's block device, or 0
}

// OpenInput opens a regular file, a block device that is not in use, or standard input for "-".
// Unless raw is set, it decompresses the input, and refuses one that looks like another format than
// a raw image or is shorter than its header says. The end of ctx also interrupts later reads.
func OpenInput(ctx context.Context, path string, raw bool) (*Input, error) {
	if path == "-" {
		return newInput(ctx, os.Stdin, standardInput, raw)
	}
	info, err := os.Stat(path) // opening a pipe would block
	if err != nil {
		return nil, fileError(err)
	}
	flags := os.O_RDONLY
	switch {
	case isBlockDevice(info):
		flags |= os.O_EXCL
	case !info.Mode().IsRegular():
		return nil, fmt.Errorf("%w: %s is neither a regular file nor a block device: to read a pipe, give - and make it standard input", block.ErrInvalid, path)
	}
	file, err := os.OpenFile(path, flags, 0)
	if err != nil {
		return nil, fileError(err)
	}
	return newInput(ctx, file, path, raw)
}

func newInput(ctx context.Context, file *os.File, name string, raw bool) (*Input, error) {
	in := &Input{file: file, name: name, raw: raw}
	err := in.stat()
	if err == nil {
		err = in.inspect(ctx)
	}
	if err != nil {
		return nil, errors.Join(err, in.Close())
	}
	return in, nil
}

// Close closes the file.
func (in *Input) Close() error { return in.file.Close() }

// IsLUKS reports whether the image is a LUKS2 container, as that of an encrypted volume is.
func (in *Input) IsLUKS() bool { return in.luks }

// stat finds out what kind of file the input is.
func (in *Input) stat() (err error) {
	if in.opened, err = in.file.Stat(); err != nil {
		return fileError(err)
	}
	if in.opened.Mode()&fs.ModeCharDevice != 0 {
		return fmt.Errorf("%w: %s is a terminal or another character device: pipe the image into the command", block.ErrInvalid, in.name)
	}
	in.device = isBlockDevice(in.opened)
	at, err := in.file.Seek(0, io.SeekCurrent)
	if in.pipe = err != nil || at != 0; in.pipe {
		return nil
	}
	in.length, err = in.file.Seek(0, io.SeekEnd)
	return fileError(err)
}

// inspect examines the image's start and, if it is within reach, its end.
func (in *Input) inspect(ctx context.Context) error {
	s := in.newStream(ctx)
	buffered := bufio.NewReaderSize(s, headSize)
	head, err := buffered.Peek(headSize)
	if err != nil && !errors.Is(err, io.EOF) {
		return err
	}
	if len(head) == 0 {
		return fmt.Errorf("%w: %s is empty, so it cannot become a volume", block.ErrInvalid, s.content())
	}
	in.compressed, in.luks = s.compression != "", has(head, 0, luks2Magic)
	in.header = mainHeader(head)
	s.header = in.header
	if in.pipe {
		in.unread = buffered
	}
	length := int64(math.MaxInt64) // a longer stream checks its length when it ends
	if !in.isStream() {
		length = in.length
	} else if len(head) < headSize {
		length = int64(len(head))
	}
	var tail []byte
	if !in.isStream() {
		in.size, tail = roundUp(in.length), make([]byte, min(tailSize, in.length))
		if err := cmp.Or(in.checkSize(), in.ReadAt(ctx, tail, in.length-int64(len(tail)))); err != nil {
			return err
		}
	}
	if err := cmp.Or(s.checkRaw(head, tail), s.checkLength(length)); err != nil && !in.raw {
		return err
	}
	deviceSector := 0
	if in.device && !in.compressed {
		if deviceSector, err = unix.IoctlGetInt(int(in.file.Fd()), unix.BLKSSZGET); err != nil {
			return fileError(&os.PathError{Op: "get the sector size of", Path: in.name, Err: err})
		}
	}
	in.head, in.deviceSector = bytes.Clone(head), uint32(deviceSector)
	return in.identify(head)
}

// identify sets the origin. That of a file must stay as released, or its load would not resume.
func (in *Input) identify(head []byte) error {
	if in.name == standardInput {
		in.origin = standardInput
		return nil
	}
	abs, err := filepath.Abs(in.name)
	if err != nil {
		return fileError(err)
	}
	switch base := filepath.Base(in.name); {
	case in.device:
		in.origin = fmt.Sprintf("device %.40q of %d bytes", base, in.length)
	case in.compressed:
		in.origin = fmt.Sprintf("compressed file %.40q (%s)", base, digest(abs))
	default:
		// The digest tells apart files that a script creates with one name, size and time.
		first := make([]byte, block.SizeQuantum)
		copy(first, head)
		in.identified = true
		in.origin = fmt.Sprintf("file %.40q of %s (%s)", base, in.opened.ModTime().UTC().Format(time.DateTime),
			digest(abs, fmt.Sprint(in.length, in.opened.ModTime().UnixNano()), string(first)))
	}
	return nil
}

func (in *Input) checkSize() error {
	if err := block.ValidateSize(in.size); err != nil {
		return fmt.Errorf("%s cannot become a volume: %w", in.name, err)
	}
	return nil
}

// isStream reports whether the image can be read only in order.
func (in *Input) isStream() bool { return in.pipe || in.compressed }

// newStream reads a file from its start, or what is left of a pipe.
func (in *Input) newStream(ctx context.Context) *stream {
	var source io.Reader = pipeReader{ctx, in.file}
	if !in.pipe {
		source = io.NewSectionReader(in.file, 0, in.length)
	}
	s := newStream(ctx, in.name, source, in.raw)
	s.header = in.header
	return s
}

// ReadAt fills p, with zeros beyond the end of the file.
func (in *Input) ReadAt(_ context.Context, p []byte, offset int64) error {
	n := min(int64(len(p)), in.length-offset)
	clear(p[n:])
	_, err := in.file.ReadAt(p[:n], offset)
	if errors.Is(err, io.EOF) {
		return in.changed()
	}
	return fileError(err)
}

// ranges yields the ranges of data from an offset, widened to whole blocks.
func (in *Input) ranges(from int64) iter.Seq2[backup.Change, error] {
	return func(yield func(backup.Change, error) bool) {
		for at := from; at < in.size; {
			start, err := in.file.Seek(at, unix.SEEK_DATA)
			end := in.size
			switch {
			case errors.Is(err, unix.ENXIO): // only a hole is left
				return
			case err != nil: // a block device cannot tell, so all of it is read
				start = at
			default:
				if hole, err := in.file.Seek(start, unix.SEEK_HOLE); err == nil {
					end = min(end, roundUp(hole))
				}
				start -= start % block.SizeQuantum
			}
			if start >= end || !yield(backup.Change{Offset: start, Length: end - start}, nil) {
				return
			}
			at = end
		}
	}
}

// checkUnchanged fails if a file was modified after it was opened.
func (in *Input) checkUnchanged() error {
	now, err := in.file.Stat()
	if err == nil && in.opened.Mode().IsRegular() && (now.Size() != in.opened.Size() || !now.ModTime().Equal(in.opened.ModTime())) {
		return in.changed()
	}
	return fileError(err)
}

func (in *Input) changed() error {
	return fmt.Errorf("%w: %s changed during the import: stop its writer, delete the volume and import it again", block.ErrPrecondition, in.name)
}

func roundUp(n int64) int64 {
	return (n + block.SizeQuantum - 1) / block.SizeQuantum * block.SizeQuantum
}

func isBlockDevice(info fs.FileInfo) bool { return info.Mode().Type() == fs.ModeDevice }
