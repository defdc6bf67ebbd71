package transfer

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"github.com/gabion-storage/gabion/internal/atomicfile"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/filelock"
)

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
