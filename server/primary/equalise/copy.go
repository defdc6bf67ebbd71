package equalise

import (
	"bytes"
	"context"
	"errors"

	"github.com/gabion-storage/gabion/internal/block"
)

// fill copies a range to a target that is not in sync, and keeps it thin.
func (s *Step) fill(r block.Range) []Call {
	j := &s.job
	f := &block.Fill{Generation: j.Generation, Sequence: j.Sequence, Offset: r.Offset, Length: r.Length, Dirty: j.All}
	return s.transfer(func(context.Context) (err error) {
		f.Data, err = j.readUnlessHole(s.buffer[:r.Length], r.Offset)
		return err
	}, func(context.Context) error {
		written, err := j.To.Fill(f)
		if err == nil {
			s.result.Copied += written.Bytes()
		}
		return err
	})
}

// readUnlessHole reads into p and returns it, or returns nil if the whole range is a hole.
func (j Job) readUnlessHole(p []byte, off int64) ([]byte, error) {
	hole, err := j.From.IsHole(j.Generation, off, int64(len(p)))
	if hole || err != nil && !errors.Is(err, block.ErrUnsupported) { // the file system may not report holes
		return nil, err
	}
	return p, j.From.Read(j.Generation, p, off)
}

// write copies a range with plain writes, which are safe on an in-sync replica.
func (s *Step) write(r block.Range) []Call {
	p := s.buffer[:r.Length]
	return s.transfer(
		func(context.Context) error { return s.job.From.Read(s.job.Generation, p, r.Offset) },
		func(context.Context) error { return s.writeSparse(p, r.Offset) },
	)
}

// writeSparse writes p to the target. Chunks of zeros become holes.
func (s *Step) writeSparse(p []byte, off int64) error {
	j := &s.job
	for len(p) > 0 {
		n, zero := uniformPrefix(p)
		io := block.IO{Generation: j.Generation, Sequence: j.Sequence, Op: block.OpZero, Offset: off, Length: int64(n)}
		if !zero {
			io.Op, io.Data = block.OpWrite, p[:n]
			s.result.Copied += int64(n)
		}
		if err := ReserveAndWrite(j.To, &io); err != nil {
			return err
		}
		p, off = p[n:], off+int64(n)
	}
	return nil
}

// ReserveAndWrite writes to one replica, after reserving the space that the write needs.
func ReserveAndWrite(m Writer, io *block.IO) error {
	if err := m.Reserve(io); err != nil {
		return err
	}
	return m.Write(io)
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
