package volume

import (
	"fmt"

	"github.com/cespare/xxhash/v2"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/vfs"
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

// MinorityFile keeps the blocks that a vote among the replicas has rejected.
const MinorityFile = "minority.img"

// ResolveWith saves the blocks of the Save verdicts, which it gets from readBlock, and passes the
// other verdicts to judge if the image verifies its checksums.
func (v *Handle) ResolveWith(
	verdicts []block.Verdict, on bool, readBlock func(p []byte, off int64) error,
	judge func(others []block.Verdict, condemns bool) error,
) error {
	var saves, others []block.Verdict
	condemns := false
	for _, verdict := range verdicts {
		if verdict.Kind == block.Save {
			saves = append(saves, verdict)
		} else {
			others, condemns = append(others, verdict), condemns || verdict.Kind != block.Vouch
		}
	}
	if len(saves) > 0 {
		if err := v.saveMinority(saves, readBlock); err != nil {
			return v.Disk.FailOnIOError(err)
		}
	}
	switch {
	case condemns && !on:
		return fmt.Errorf("%w: a lost block cannot be recorded without checksums", block.ErrPrecondition)
	case len(others) == 0 || !on:
		return nil
	}
	return judge(others, condemns)
}

// saveMinority durably copies blocks to minority.img.
func (v *Handle) saveMinority(blocks []block.Verdict, readBlock func(p []byte, off int64) error) error {
	space := int64(len(blocks)) * grid.Grain
	enough := v.Disk.Space.Take(space)
	defer v.Disk.Space.Give(space, enough)
	if !enough {
		return fmt.Errorf("disk %s: %w", v.Disk.Name, block.ErrNoSpace)
	}
	f, err := v.Disk.OpenFile(v.Name, MinorityFile, vfs.Create)
	if err != nil {
		return err
	}
	defer f.Close()
	content := vfs.AlignedBuffer(grid.Grain)
	for _, verdict := range blocks {
		if err := readBlock(content, verdict.Offset); err != nil {
			return err
		}
		if _, err := f.WriteAt(content, verdict.Offset); err != nil {
			return err
		}
	}
	if err := f.Sync(); err != nil {
		return err
	}
	return v.Disk.InDir(v.Name, vfs.Dir.Sync)
}
