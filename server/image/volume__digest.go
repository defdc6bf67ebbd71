package image

import (
	"github.com/cespare/xxhash/v2"
	"github.com/gabion-storage/gabion/server/block"
)

// digestReader is the content that a digest reads.
type digestReader interface {
	// nextDigestPart returns the end of the digest blocks from off that are verified holes, or else the end
	// of the next read, which fits one buffer.
	nextDigestPart(off, end int64) (next int64, hole bool, err error)
	read(p []byte, off int64) error
}

// digestWith hashes a checked range, with a buffer of the pool; see Image.Digest.
func (v *handle) digestWith(r digestReader, pool *buffers, seed uint64, off, length int64, sums []uint64) error {
	buf := pool.get()
	defer pool.put(buf)
	s := summer{seed: seed, zeros: v.disk.buffers.zeros()[:block.DigestBlock]}
	for end := off + length; off < end; {
		next, hole, err := r.nextDigestPart(off, end)
		if err != nil {
			return err
		}
		var data []byte
		if !hole {
			data = (*buf)[:next-off]
			err = r.read(data, off)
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

// summer computes XXH64 hashes under one seed.
type summer struct {
	digest xxhash.Digest
	seed   uint64
	zeros  []byte // one digest block of zeros
	empty  uint64 // checksum of zeros, computed on first use
}

// sum returns the hash of p.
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
