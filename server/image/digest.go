package image

import (
	"fmt"

	"github.com/cespare/xxhash/v2"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
)

// Digest fills sums with the XXH64, under seed, of each block.DigestBlock bytes of [off,
// off+length); the last may be shorter. off and length are multiples of 4 KiB. A hole is not read,
// and hashes like written zeros. Digest returns the errors of ReadAt, after which sums is
// undefined. It may block on the disk, or on the disk's limit of concurrent digests.
func (i *Image) Digest(seed uint64, off, length int64, sums []uint64) error {
	if err := i.enter(); err != nil {
		return err
	}
	defer i.leave()
	if err := i.checkRead("digest", off, length); err != nil {
		return err
	}
	if off%grid.Grain != 0 || length%grid.Grain != 0 || int64(len(sums)) != (length+block.DigestBlock-1)/block.DigestBlock {
		return i.errorAt("digest", off, length, fmt.Errorf("%w: the range is not aligned to %d bytes, or does not match %d checksums", block.ErrInvalid, grid.Grain, len(sums)))
	}
	pool := i.disk.digests
	if i.logged != nil {
		pool = i.disk.loggedDigests
	}
	buf := pool.get()
	defer pool.put(buf)
	s := summer{seed: seed, zeros: i.disk.buffers.zeros()[:block.DigestBlock]}
	for end := off + length; off < end; {
		next, hole, err := i.blocks(off, end)
		if err != nil {
			return err
		}
		var data []byte
		if hole {
			err = i.verifyHole(off, next)
		} else {
			data = (*buf)[:next-off]
			err = i.read(data, off)
		}
		if err != nil {
			return err
		}
		for ; off < next; off += block.DigestBlock {
			n := min(next-off, block.DigestBlock)
			if hole {
				sums[0] = s.hole(n)
			} else {
				sums[0], data = s.sum(data[:n]), data[n:]
			}
			sums = sums[1:]
		}
	}
	return nil
}

// verifyHole returns ErrCorrupt if the checksums expect data in a hole.
func (i *Image) verifyHole(off, end int64) error {
	next, right, err := i.sums.holeEnd(off, end, block.Condition.Readable)
	if err == nil && (!right || next < end) {
		err = i.errorAt("digest", off, end-off, fmt.Errorf("%w: data is missing on disk %s", block.ErrCorrupt, i.disk.name))
	}
	return err
}

// blocks returns the end of the digest blocks from off that are entirely holes. If the first block
// has data, it returns the end of the next read instead: up to the next such block, at most one
// buffer. It avoids SeekHole, which may scan all the remaining fragments of a dense file.
func (i *Image) blocks(off, end int64) (next int64, hole bool, err error) {
	if i.logged != nil {
		next = min(end, off+bounceSize)
		hole, err = i.logged.isHole(off, next-off)
		return next, hole, err
	}
	data := dataFinder{file: i.img}
	for next = off; next < end && (hole || next-off < bounceSize); {
		at, err := data.from(next)
		if err != nil {
			return 0, false, i.readFailed(off, end-off, err)
		}
		stop := min(next+block.DigestBlock, end)
		if next > off && hole != (at >= stop) {
			break
		}
		next, hole = stop, at >= stop
	}
	return next, hole, nil
}

// summer computes the sums of one digest.
type summer struct {
	digest xxhash.Digest
	seed   uint64
	zeros  []byte // one digest block of zeros
	empty  uint64 // checksum of zeros, computed on first use
}

func (s *summer) sum(p []byte) uint64 {
	s.digest.ResetWithSeed(s.seed)
	_, _ = s.digest.Write(p) // never fails
	return s.digest.Sum64()
}

// hole is the sum of n zero bytes, at most a block.
func (s *summer) hole(n int64) uint64 {
	if n < int64(len(s.zeros)) {
		return s.sum(s.zeros[:n])
	}
	if s.empty == 0 {
		s.empty = s.sum(s.zeros)
	}
	return s.empty
}
