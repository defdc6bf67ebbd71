// Package repair carries out the core's actions that compare and copy the data of replicas.
//
// It decides which calls to make and leaves their scheduling to a driver, so that server/primary and
// test/sim run the same code. It has no goroutines, clock or randomness. See "Repairs" in
// server/primary/DESIGN.md.
package repair

import (
	"context"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/primary/core"
	"github.com/gabion-storage/gabion/server/replica/replicaio"
)

// Task is a Step or a Checker. Its driver repeats: call Next, run the calls, and report each error to
// Failed. It is not safe for concurrent use, but the calls of one batch may run concurrently.
type Task interface {
	// Next returns the next batch of calls, once the previous one has returned. It returns none when
	// the task has ended.
	Next() []Call
	Failed(c Call, err error)
}

// Call is work on one replica.
type Call struct {
	Replica *core.Replica
	Kind    Kind
	Do      func(context.Context) error
}

// Kind says what a Call does.
type Kind uint8

// The kinds of calls.
const (
	Inspects Kind = iota // also the computation of digests
	Resolves
	Reads
	Writes
)

// callOn returns a call on the Handle that the replica has now.
func callOn(rep *core.Replica, kind Kind, do func(context.Context, replicaio.Replica) error) Call {
	replica := rep.Handle
	return Call{Replica: rep, Kind: kind, Do: func(ctx context.Context) error { return do(ctx, replica) }}
}

func reserveAndWrite(to replicaio.Replica, io *block.IO) error {
	if err := to.Reserve(io); err != nil {
		return err
	}
	return to.Write(io)
}

// MergeDirtyBits merges two lists that are sorted by extent.
func MergeDirtyBits(a, b []block.DirtyExtent) []block.DirtyExtent {
	if len(a) == 0 {
		return b
	}
	out := make([]block.DirtyExtent, 0, len(a)+len(b))
	for len(a) > 0 && len(b) > 0 {
		switch {
		case a[0].Extent < b[0].Extent:
			out, a = append(out, a[0]), a[1:]
		case a[0].Extent > b[0].Extent:
			out, b = append(out, b[0]), b[1:]
		default:
			out = append(out, block.DirtyExtent{Extent: a[0].Extent, Regions: a[0].Regions | b[0].Regions})
			a, b = a[1:], b[1:]
		}
	}
	return append(append(out, a...), b...)
}
