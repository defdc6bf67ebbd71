package volume

import (
	"github.com/cespare/xxhash/v2"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/device"
)

// DigestReader is the content that a digest reads.
type DigestReader interface {
	// NextDigestPart returns the end of the digest blocks from off that are verified holes, or else
	// the end of the next read, which fits one buffer.
	NextDigestPart(off, end int64) (next int64, hole bool, err error)
	Read(p []byte, off int64) error
}

// DigestWith hashes a checked range, with a buffer of the pool; see Image.Digest.
func (v *Handle) DigestWith(r DigestReader, pool *device.Buffers, seed uint64, off, length int64, sums []uint64) error {
	buf := pool.Get()
	defer pool.Put(buf)
	s := Summer{Seed: seed, zeros: v.Disk.Buffers.Zeros()[:block.DigestBlock]}
	for end := off + length; off < end; {
		next, hole, err := r.NextDigestPart(off, end)
		if err != nil {
			return err
		}
		var data []byte
		if !hole {
			data = (*buf)[:next-off]
			err = r.Read(data, off)
		}
		if err != nil {
			return err
		}
		for ; off < next; off += block.DigestBlock {
			n := min(next-off, block.DigestBlock)
			if hole {
				sums[0] = s.hole(n)
			} else {
				sums[0], data = s.Sum(data[:n]), data[n:]
			}
			sums = sums[1:]
		}
	}
	return nil
}

// Summer computes XXH64 hashes under one seed.
type Summer struct {
	digest xxhash.Digest
	Seed   uint64
	zeros  []byte // one digest block of zeros
	empty  uint64 // checksum of zeros, computed on first use
}

// Sum returns the hash of p.
func (s *Summer) Sum(p []byte) uint64 {
	s.digest.ResetWithSeed(s.Seed)
	_, _ = s.digest.Write(p) // never fails
	return s.digest.Sum64()
}

// hole is the sum of n zero bytes, at most a block.
func (s *Summer) hole(n int64) uint64 {
	if n < int64(len(s.zeros)) {
		return s.Sum(s.zeros[:n])
	}
	if s.empty == 0 {
		s.empty = s.Sum(s.zeros)
	}
	return s.empty
}
