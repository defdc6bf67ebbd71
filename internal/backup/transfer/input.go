package transfer

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"iter"
	"os"
	"path/filepath"
	"time"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/server/block"
)

// Input is an open raw image to import.
type Input struct {
	file   *os.File
	opened fs.FileInfo
	length int64  // of the file
	size   int64  // length, rounded up to a volume's size
	origin string // identifies the content
	device bool
	luks   bool
}

// OpenInput opens a regular file, or a block device that is not in use. It refuses a file that looks
// like another format than a raw image, unless raw is set.
func OpenInput(path string, raw bool) (*Input, error) {
	info, err := os.Stat(path) // opening a pipe would block
	if err != nil {
		return nil, fileError(err)
	}
	in, flags := &Input{device: isBlockDevice(info)}, os.O_RDONLY
	switch {
	case in.device:
		flags |= os.O_EXCL
	case !info.Mode().IsRegular():
		return nil, fmt.Errorf("%w: %s is neither a regular file nor a block device", block.ErrInvalid, path)
	}
	if in.file, err = os.OpenFile(path, flags, 0); err != nil {
		return nil, fileError(err)
	}
	if err := in.inspect(raw); err != nil {
		return nil, errors.Join(err, in.Close())
	}
	return in, nil
}

// Close closes the file.
func (in *Input) Close() error { return in.file.Close() }

// IsLUKS reports whether the image is a LUKS2 container, as that of an encrypted volume is.
func (in *Input) IsLUKS() bool { return in.luks }

func (in *Input) inspect(raw bool) (err error) {
	path := in.file.Name()
	if in.opened, err = in.file.Stat(); err != nil {
		return fileError(err)
	}
	if in.length, err = in.file.Seek(0, io.SeekEnd); err != nil {
		return fileError(err)
	}
	in.size = roundUp(in.length)
	if err := block.ValidateSize(in.size); err != nil {
		return fmt.Errorf("%s cannot become a volume: %w", path, err)
	}
	head := make([]byte, block.SizeQuantum)
	if err := in.ReadAt(context.Background(), head, 0); err != nil {
		return err
	}
	if remedy := foreignFormat(head); remedy != "" && !raw {
		return fmt.Errorf("%w: %s looks like %s; --raw imports its bytes as they are", block.ErrFormat, path, remedy)
	}
	in.luks = bytes.HasPrefix(head, []byte("LUKS\xba\xbe\x00\x02"))
	in.origin = fmt.Sprintf("device %.40q of %d bytes", filepath.Base(path), in.length)
	if !in.device {
		// The digest tells apart files that a script creates with one name, size and time.
		abs, err := filepath.Abs(path)
		if err != nil {
			return fileError(err)
		}
		in.origin = fmt.Sprintf("file %.40q of %s (%s)", filepath.Base(path), in.opened.ModTime().UTC().Format(time.DateTime),
			digest(abs, fmt.Sprint(in.length, in.opened.ModTime().UnixNano()), string(head)))
	}
	return nil
}

// foreignFormat names the format of a file that is not a raw image, with the remedy. It returns ""
// if it recognises none.
func foreignFormat(head []byte) string {
	const convert, unpack = " image: convert it with `qemu-img convert -O raw`", " archive: decompress it first"
	for _, f := range []struct {
		offset      int
		magic, name string
	}{
		{0, "QFI\xfb", "a qcow2" + convert},
		{0, "QED\x00", "a QED" + convert},
		{0, "KDMV", "a VMDK" + convert},
		{0, "# Disk DescriptorFile", "a VMDK" + convert},
		{0, "vhdxfile", "a VHDX" + convert},
		{0, "conectix", "a VHD" + convert},
		{64, "\x7f\x10\xda\xbe", "a VDI" + convert},
		{0, "\x1f\x8b\x08", "a gzip" + unpack},
		{0, "\xfd7zXZ\x00", "an xz" + unpack},
		{0, "\x28\xb5\x2f\xfd", "a zstd" + unpack},
		{4, "1AY&SY", "a bzip2" + unpack},
		{0, "PK\x03\x04", "a zip" + unpack},
	} {
		if len(head) >= f.offset && bytes.HasPrefix(head[f.offset:], []byte(f.magic)) {
			return f.name
		}
	}
	return ""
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
	if err == nil && !in.device && (now.Size() != in.opened.Size() || !now.ModTime().Equal(in.opened.ModTime())) {
		return in.changed()
	}
	return fileError(err)
}

func (in *Input) changed() error {
	return fmt.Errorf("%w: %s changed during the import: stop its writer, delete the volume and import it again", block.ErrPrecondition, in.file.Name())
}

func roundUp(n int64) int64 {
	return (n + block.SizeQuantum - 1) / block.SizeQuantum * block.SizeQuantum
}

func isBlockDevice(info fs.FileInfo) bool { return info.Mode().Type() == fs.ModeDevice }
