package equalise

import (
	"context"
	"errors"

	"github.com/gabion-storage/gabion/internal/block"
)

// Side identifies one of a job's replicas.
type Side uint8

// The sides.
const (
	Source Side = iota
	Target
)

// Kind says what a Call does.
type Kind uint8

// The kinds of calls.
const (
	Digests Kind = iota
	Reads
	Writes
)

// Call is work on one replica.
type Call struct {
	Side Side
	Kind Kind
	Do   func(context.Context) error
}

// Result is the outcome of a Step.
type Result struct {
	Copied int64 // bytes, without zeros and without blocks that the target shares with a relative
	Err    error
	Of     Side // the replica that caused Err
}

// Step carries out a Job of at most MaxStep bytes. Its driver repeats: call Next, run the calls,
// and report each error to Failed. It is not safe for concurrent use, but the calls of one batch
// may run concurrently.
type Step struct {
	job    Job
	seed   uint64
	buffer []byte

	next   func() []Call // continues after the current batch; nil at the end
	errs   [2]error      // of the current batch, by Side
	left   []block.Range // ranges that differ and whose copy has not begun
	result Result
}

// NewStep returns the Step of a job. seed should be random. The step uses buffer, of at least the
// job's length, until it has ended.
func NewStep(j Job, seed uint64, buffer []byte) *Step {
	s := &Step{job: j, seed: seed, buffer: buffer}
	s.next = s.begin
	return s
}

// Next returns the next batch of calls, once the previous one has returned. It returns none when
// the step has ended.
func (s *Step) Next() []Call {
	next := s.next
	if s.next = nil; next == nil {
		return nil
	}
	return next()
}

// Failed reports the error of a call.
func (s *Step) Failed(c Call, err error) { s.errs[c.Side] = err }

// Result returns the outcome of a step that has ended.
func (s *Step) Result() Result { return s.result }

// await returns calls as the next batch, after which the step continues with then.
func (s *Step) await(then func() []Call, calls ...Call) []Call {
	s.next, s.errs = then, [2]error{}
	return calls
}

// failed reports whether the last batch failed, and records why. The source's error comes first.
func (s *Step) failed() bool {
	for side, err := range s.errs {
		if err != nil {
			s.result.Err, s.result.Of = err, Side(side)
			return true
		}
	}
	return false
}

func (s *Step) begin() []Call {
	// The target of a migration is empty, so a comparison would only read the source twice.
	if j := &s.job; j.Migrates && j.Resyncs {
		return s.fill(block.Range{Offset: j.Offset, Length: j.Length})
	}
	return s.compare()
}

// compare asks both replicas for the digests of their chunks, and then copies those that differ.
func (s *Step) compare() []Call {
	j := &s.job
	chunks := (j.Length + block.DigestBlock - 1) / block.DigestBlock
	var sums [2][MaxStep / block.DigestBlock]uint64
	digest := func(side Side, r Replica) Call {
		return Call{side, Digests, func(ctx context.Context) error {
			return r.Digest(ctx, j.Generation, s.seed, j.Offset, j.Length, sums[side][:chunks])
		}}
	}
	return s.await(func() []Call {
		all := j.All
		// A range that the target cannot read is rewritten completely.
		if err := s.errs[Target]; errors.Is(err, block.ErrIO) || errors.Is(err, block.ErrCorrupt) {
			all, s.errs[Target] = true, nil
		}
		if s.failed() {
			return nil
		}
		for i := range chunks {
			if all || sums[Source][i] != sums[Target][i] {
				s.addChunk(i * block.DigestBlock)
			}
		}
		return s.copyNext()
	}, digest(Source, j.From), digest(Target, j.To))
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
	if s.job.Resyncs {
		return s.fill(r)
	}
	return s.write(r)
}

// transfer reads from the source, writes to the target, and goes on to the next range.
func (s *Step) transfer(read, write func(context.Context) error) []Call {
	onSuccess := func(then func() []Call) func() []Call {
		return func() []Call {
			if s.failed() {
				return nil
			}
			return then()
		}
	}
	store := func() []Call { return s.await(onSuccess(s.copyNext), Call{Target, Writes, write}) }
	return s.await(onSuccess(store), Call{Source, Reads, read})
}
