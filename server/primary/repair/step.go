package repair

import (
	"bytes"
	"context"
	"errors"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/primary/core"
	"github.com/gabion-storage/gabion/server/replica/replicaio"
)

const (
	// MaxStep is the longest range of a Step, in bytes.
	MaxStep = block.MaxFill
	// ContendedStep is how much a steady stream copies at a time while clients are active. A
	// client's write can queue behind a step, on the link and in the target's file system.
	ContendedStep = 2 * block.DigestBlock
)

// Split divides an action into parts of at most size bytes. The driver runs a Step for each, in order,
// until one fails.
func Split(a core.RepairRange, size int64) (parts []core.RepairRange) {
	for end := a.Offset + a.Length; a.Offset < end; a.Offset += size {
		a.Length = min(size, end-a.Offset)
		parts = append(parts, a)
	}
	return parts
}

// Result is the outcome of a Step.
type Result struct {
	Copied int64 // bytes, without zeros and without blocks that the target shares with a relative
	Err    error
	Of     *core.Replica // the replica that caused Err
}

// Step is the Task of a core.RepairRange of at most MaxStep bytes. It uses no block checksums.
type Step struct {
	job        core.RepairRange
	generation block.Generation
	seed       uint64
	buffer     []byte

	next                 func() []Call // continues after the current batch; nil at the end
	sourceErr, targetErr error         // of the current batch
	left                 []block.Range // ranges that differ and whose copy has not begun
	result               Result
}

// NewStep returns the Step of an action in generation g. seed should be random. The step uses buffer,
// of at least the action's length, until it has ended.
func NewStep(a core.RepairRange, g block.Generation, seed uint64, buffer []byte) *Step {
	s := &Step{job: a, generation: g, seed: seed, buffer: buffer}
	s.next = s.begin
	return s
}

// Next implements Task.
func (s *Step) Next() []Call {
	next := s.next
	if s.next = nil; next == nil {
		return nil
	}
	return next()
}

// Failed implements Task.
func (s *Step) Failed(c Call, err error) {
	if c.Replica == s.job.From {
		s.sourceErr = err
	} else {
		s.targetErr = err
	}
}

// Result returns the outcome of a step that has ended.
func (s *Step) Result() Result { return s.result }

// await returns calls as the next batch, after which the step continues with then.
func (s *Step) await(then func() []Call, calls ...Call) []Call {
	s.next, s.sourceErr, s.targetErr = then, nil, nil
	return calls
}

// failed reports whether the last batch failed, and records why. The source's error comes first.
func (s *Step) failed() bool {
	if s.sourceErr != nil {
		s.result.Err, s.result.Of = s.sourceErr, s.job.From
	} else if s.targetErr != nil {
		s.result.Err, s.result.Of = s.targetErr, s.job.To
	}
	return s.result.Err != nil
}

func (s *Step) begin() []Call {
	// The target of a migration is empty, so a comparison would only read the source twice.
	if j := &s.job; j.Migrates() && j.Resyncs() {
		return s.fill(block.Range{Offset: j.Offset, Length: j.Length})
	}
	return s.compare()
}

// compare asks both replicas for the digests of their chunks, and then copies those that differ.
func (s *Step) compare() []Call {
	j := &s.job
	chunks := (j.Length + block.DigestBlock - 1) / block.DigestBlock
	var source, target [MaxStep / block.DigestBlock]uint64
	digest := func(rep *core.Replica, sums []uint64) Call {
		return callOn(rep, Inspects, func(ctx context.Context, r replicaio.Replica) error {
			return r.Digest(ctx, s.generation, s.seed, j.Offset, j.Length, sums)
		})
	}
	return s.await(func() []Call {
		all := j.All
		// A range that the target cannot read is rewritten completely.
		if core.IsRangeError(s.targetErr) {
			all, s.targetErr = true, nil
		}
		if s.failed() {
			return nil
		}
		for i := range chunks {
			if all || source[i] != target[i] {
				s.addChunk(i * block.DigestBlock)
			}
		}
		return s.copyNext()
	}, digest(j.From, source[:chunks]), digest(j.To, target[:chunks]))
}

// addChunk schedules the copy of the chunk at a position in the step. Adjacent chunks are merged.
func (s *Step) addChunk(at int64) {
	r := block.Range{Offset: s.job.Offset + at, Length: min(block.DigestBlock, s.job.Length-at)}
	if n := len(s.left); n > 0 && s.left[n-1].Offset+s.left[n-1].Length == r.Offset {
		s.left[n-1].Length += r.Length
	} else {
		s.left = append(s.left, r)
	}
}

func (s *Step) copyNext() []Call {
	if len(s.left) == 0 {
		return nil
	}
	r := s.left[0]
	s.left = s.left[1:]
	if s.job.Resyncs() {
		return s.fill(r)
	}
	return s.write(r)
}

// transfer reads from the source, writes to the target, and goes on to the next range.
func (s *Step) transfer(read, write func(context.Context, replicaio.Replica) error) []Call {
	onSuccess := func(then func() []Call) func() []Call {
		return func() []Call {
			if s.failed() {
				return nil
			}
			return then()
		}
	}
	store := func() []Call { return s.await(onSuccess(s.copyNext), callOn(s.job.To, Writes, write)) }
	return s.await(onSuccess(store), callOn(s.job.From, Reads, read))
}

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
