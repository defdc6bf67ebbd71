package image

import (
	"fmt"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
)

// Status appends descriptors of [off, off+length) to dst, at most limit,
// covering at least its beginning; boundaries are multiples of 512 bytes
// except the range's own ends. ErrCorrupt: an extent is not present.
func (i *Image) Status(dst []block.Status, off, length int64, limit int) ([]block.Status, error) {
	if err := i.handle.Enter(); err != nil {
		return dst, err
	}
	defer i.handle.Leave()
	if err := i.handle.CheckRead("status", off, length); err != nil {
		return dst, err
	}
	return i.content.Status(dst, off, length, limit)
}

// IsHole reports whether a range has no allocated data, and its checksums expect none. It returns
// the errors of ReadAt.
func (i *Image) IsHole(off, length int64) (bool, error) {
	if err := i.handle.Enter(); err != nil {
		return false, err
	}
	defer i.handle.Leave()
	if err := i.handle.CheckRead("read", off, length); err != nil {
		return false, err
	}
	return i.content.IsHole(off, length)
}

// Digest fills sums with the XXH64, under seed, of each block.DigestBlock bytes of [off,
// off+length); the last may be shorter. off and length are multiples of 4 KiB. A hole is not read,
// and hashes like written zeros. Digest returns the errors of ReadAt, after which sums is
// undefined. It may block on the disk, or on the disk's limit of concurrent digests.
func (i *Image) Digest(seed uint64, off, length int64, sums []uint64) error {
	if err := i.handle.Enter(); err != nil {
		return err
	}
	defer i.handle.Leave()
	if err := i.handle.CheckRead("digest", off, length); err != nil {
		return err
	}
	if off%grid.Grain != 0 || length%grid.Grain != 0 || int64(len(sums)) != (length+block.DigestBlock-1)/block.DigestBlock {
		return i.handle.ErrorAt("digest", off, length, fmt.Errorf("%w: the range is not aligned to %d bytes, or does not match %d checksums", block.ErrInvalid, grid.Grain, len(sums)))
	}
	return i.content.Digest(seed, off, length, sums)
}
