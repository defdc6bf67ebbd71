package repair

import (
	"bytes"
	"context"
	"errors"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/replica/replicaio"
)

// fill copies a range to a target that is not in sync, and keeps it thin.
func (s *Step) fill(r block.Range) []Call {
	j := &s.job
	f := &block.Fill{Generation: s.generation, Sequence: j.Sequence, Offset: r.Offset, Length: r.Length, Dirty: j.All}
	return s.transfer(func(_ context.Context, from replicaio.Replica) (err error) {
		f.Data, err = s.readUnlessHole(from, s.buffer[:r.Length], r.Offset)
		return err
	}, func(_ context.Context, to replicaio.Replica) error {
		written, err := to.Fill(f)
		if err == nil {
			s.result.Copied += written.Bytes()
		}
		return err
	})
}

// readUnlessHole reads into p and returns it, or returns nil if the whole range is a hole.
func (s *Step) readUnlessHole(from replicaio.Replica, p []byte, off int64) ([]byte, error) {
	hole, err := from.IsHole(s.generation, off, int64(len(p)))
	if hole || err != nil && !errors.Is(err, block.ErrUnsupported) { // the file system may not report holes
		return nil, err
	}
	return p, from.Read(s.generation, p, off)
}

// write copies a range with plain writes, which are safe on an in-sync replica.
func (s *Step) write(r block.Range) []Call {
	p := s.buffer[:r.Length]
	return s.transfer(
		func(_ context.Context, from replicaio.Replica) error { return from.Read(s.generation, p, r.Offset) },
		func(_ context.Context, to replicaio.Replica) error { return s.writeSparse(to, p, r.Offset) },
	)
}

// writeSparse writes p to the target. Chunks of zeros become holes.
func (s *Step) writeSparse(to replicaio.Replica, p []byte, off int64) error {
	j := &s.job
	for len(p) > 0 {
		n, zero := uniformPrefix(p)
		io := block.IO{Generation: s.generation, Sequence: j.Sequence, Op: block.OpZero, Offset: off, Length: int64(n)}
		if !zero {
			io.Op, io.Data = block.OpWrite, p[:n]
			s.result.Copied += int64(n)
		}
		if err := reserveAndWrite(to, &io); err != nil {
			return err
		}
		p, off = p[n:], off+int64(n)
	}
	return nil
}

// uniformPrefix returns the length of the longest prefix of p whose blocks are either all zero or
// all non-zero.
func uniformPrefix(p []byte) (n int, zero bool) {
	for n < len(p) {
		next := min(n+block.DigestBlock, len(p))
		z := isZero(p[n:next])
		if n > 0 && z != zero {
			break
		}
		n, zero = next, z
	}
	return n, zero
}

var zeros [block.DigestBlock]byte

func isZero(p []byte) bool { return bytes.Equal(p, zeros[:len(p)]) }
