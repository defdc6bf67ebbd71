package repair

import (
	"context"
	"errors"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/primary/core"
	"github.com/gabion-storage/gabion/server/replica/replicaio"
)

// Checker is the Task of a core.Check. It works on one MiB at a time.
type Checker struct {
	core.Check
	generation block.Generation
	seed       uint64
	buffer     []byte
	replicas   []*core.Replica // the sources, then the other targets
	result     core.CheckResult

	off, end int64               // the present step
	found    [][]block.Inspected // by replica; nil until the step is inspected
	skip     block.BlockSet      // the blocks that the step leaves out
	fetched  bool                // the buffer has the blocks of the first source
	blind    bool                // a source could not read the step at all
	planned  *checkPlan          // nil until the step is decided
}

// NewChecker returns the Checker of a Check in generation g. seed should be random. It uses buffer,
// of block.MaxFill bytes, until it has ended.
func NewChecker(a core.Check, g block.Generation, seed uint64, buffer []byte) *Checker {
	k := &Checker{Check: a, generation: g, seed: seed, buffer: buffer, replicas: slices.Clone(a.Sources), end: a.Offset}
	for _, rep := range a.Targets {
		if !slices.Contains(k.replicas, rep) {
			k.replicas = append(k.replicas, rep)
		}
	}
	return k
}

// Next implements Task.
func (k *Checker) Next() []Call {
	for k.result.Err == nil && !k.result.Stopped {
		switch {
		case k.found == nil && k.end == k.Offset+k.Length:
			return nil
		case k.found == nil:
			return k.inspect()
		case k.planned == nil:
			k.planned = k.plan()
		case len(k.planned.batches) == 0:
			k.planned.addTo(&k.result)
			k.found, k.planned = nil, nil
		default:
			batch := k.planned.batches[0]
			k.planned.resolving = len(k.planned.batches) == planBatches
			k.planned.resolved = k.planned.resolved || len(batch) > 0 && batch[0].Kind != Resolves
			if k.planned.batches = k.planned.batches[1:]; len(batch) > 0 {
				return batch
			}
		}
	}
	if k.result.Err != nil && k.planned != nil {
		k.planned.addFailedTo(&k.result)
		k.planned = nil
	}
	return nil
}

// Failed implements Task.
func (k *Checker) Failed(c Call, err error) {
	ranged := core.IsRangeError(err)
	if c.Kind == Inspects && ranged {
		i := slices.Index(k.replicas, c.Replica)
		for n := range k.found[i] {
			k.found[i][n] = block.Inspected{Condition: block.Unreadable}
		}
		k.blind = k.blind || i < len(k.Sources)
		return
	}
	if k.planned != nil && k.planned.resolving {
		k.planned.refusedBy(c.Replica)
	}
	if r := &k.result; r.Err == nil || errors.Is(err, block.ErrStale) {
		r.Err, r.Of, r.SourceFailed = err, c.Replica, c.Kind == Reads && ranged
	}
}

// Result returns the outcome of a check that has ended.
func (k *Checker) Result() core.CheckResult { return k.result }

// inspect begins the next step.
func (k *Checker) inspect() (calls []Call) {
	k.off, k.end, k.blind = k.end, min(k.end+block.MaxFill, k.Offset+k.Length), false
	k.skip, k.fetched = k.Skipped(k.off, k.end), false
	q := block.Inspection{Generation: k.generation, Seed: k.seed, Offset: k.off, Length: k.end - k.off, Uncached: k.Uncached, Skip: k.skip}
	for i, rep := range k.replicas {
		found := make([]block.Inspected, q.Length/block.ChecksumBlock)
		k.found = append(k.found, found)
		calls = append(calls, callOn(rep, Inspects, func(ctx context.Context, v replicaio.Replica) error {
			if i == 0 && k.Fetches { // a copy then reads the blocks once
				err := v.Fetch(ctx, q, found, k.buffer[:q.Length])
				k.fetched = err == nil
				return err
			}
			return v.Inspect(ctx, q, found)
		}))
	}
	return calls
}

// read returns the call that reads [start, end) of the step into the buffer.
func (k *Checker) read(rep *core.Replica, start, end int64) Call {
	p, off := k.buffer[start:end], k.off+start
	return callOn(rep, Reads, func(_ context.Context, from replicaio.Replica) error {
		return from.Read(k.generation, p, off)
	})
}

// write returns the call that writes [start, end) of the buffer, or zeros, to a replica.
func (k *Checker) write(rep *core.Replica, start, end int64, zeros bool) Call {
	io := &block.IO{Generation: k.generation, Sequence: k.Sequence, Op: block.OpZero, Offset: k.off + start, Length: end - start}
	if !zeros {
		io.Op, io.Data = block.OpWrite, k.buffer[start:end]
	}
	return callOn(rep, Writes, func(_ context.Context, to replicaio.Replica) error { return reserveAndWrite(to, io) })
}

// fill is like write, for a target that is not in sync. It stores the bytes that took space.
func (k *Checker) fill(rep *core.Replica, start, end int64, skip block.BlockSet, zeros bool, written *int64) Call {
	f := &block.Fill{Generation: k.generation, Sequence: k.Sequence, Offset: k.off + start, Length: end - start, Skip: skip, Dirty: k.All}
	if !zeros {
		f.Data = k.buffer[start:end]
	}
	return callOn(rep, Writes, func(_ context.Context, target replicaio.Replica) error {
		blocks, err := target.Fill(f)
		*written = blocks.Bytes()
		return err
	})
}
