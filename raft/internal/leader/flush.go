package leader

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const (
	// FlushTimeout is the longest that a snapshot waits for a node to write out its cache.
	FlushTimeout = 20 * time.Second
	// receiptTimeout is how long a node may take to confirm the request. A dead plugin never does.
	receiptTimeout = 3 * time.Second
	// maxFlushProblem limits a problem's text, in bytes.
	maxFlushProblem = 600
)

// Flusher has the consumers of a volume write out their caches before it is cloned. See "Flushing"
// in raft/metadata/CLONES.md. It is safe for concurrent use.
type Flusher struct {
	Env

	waiting Waiters[flushKey, *flushWait]
}

type flushKey struct{ volume, node string }

// flushWait is one request's wait for one node.
type flushWait struct {
	after    uint64 // only the answer to a later event counts
	received chan struct{}
	outcome  chan *metapb.Flush
}

// Flush returns the record for a clone of a volume, or nil if the outcome is not known. v must have
// been read after the request arrived. It gives up on the nodes when ctx ends.
func (f *Flusher) Flush(ctx context.Context, v *metadata.View, id block.VolumeID) *metapb.Flush {
	if vol := v.Volume(id); vol.GetSnapshot() {
		return vol.GetSource().GetFlush()
	}
	writers := slices.DeleteFunc(v.Users(id), (*metapb.Attachment).GetReadOnly)
	slices.SortStableFunc(writers, func(a, b *metapb.Attachment) int { return cmp.Compare(a.GetNode(), b.GetNode()) })
	// An exporter may be listed twice, and flushes both of its caches at one request.
	writers = slices.CompactFunc(writers, func(a, b *metapb.Attachment) bool { return a.GetNode() == b.GetNode() })
	problems := make([]string, len(writers))
	var nodes sync.WaitGroup
	for i, a := range writers {
		switch {
		case a.GetRevoking():
			problems[i] = "is being detached, so it can no longer flush"
		case !a.GetDevice():
			problems[i] = "writes through an NBD client, whose cache Gabion cannot flush"
		default:
			nodes.Go(func() {
				if problems[i] = f.ask(ctx, v, a); problems[i] != "" {
					f.Log.Warn("a snapshot or clone will be only crash-consistent", "volume_id", id, "node", a.GetNode(), "problem", problems[i])
				}
			})
		}
	}
	nodes.Wait()
	for i, problem := range problems {
		if problem != "" {
			return &metapb.Flush{Problem: text.Truncate(fmt.Sprintf("node %s %s", writers[i].GetNode(), problem), maxFlushProblem)}
		}
	}
	return &metapb.Flush{}
}

// ask requests a flush from one node, and returns what went wrong, or "".
func (f *Flusher) ask(ctx context.Context, v *metadata.View, a *metapb.Attachment) string {
	w := &flushWait{after: v.Index(), received: make(chan struct{}, 1), outcome: make(chan *metapb.Flush, 1)}
	defer f.waiting.Add(flushKey{a.GetVolumeId(), a.GetNode()}, w)()
	began := time.Now()
	event := &metapb.Event{
		Type: metadata.FlushRequested, VolumeId: a.GetVolumeId(), Node: a.GetNode(),
		Message: fmt.Sprintf("node %q was asked to flush the volume for a snapshot or clone", a.GetNode()),
	}
	if _, err := f.Propose(ctx, &metapb.Command{Kind: &metapb.Command_RecordEvent{RecordEvent: &metapb.RecordEvent{Event: event}}}); err != nil {
		return fmt.Sprintf("could not be asked to flush: %v", err)
	}
	const silent = "did not answer the request to flush: its node plugin or `gabion attachd` is stopped or unreachable"
	select {
	case <-w.received:
	case <-time.After(receiptTimeout):
		return silent
	case <-ctx.Done():
		return silent
	}
	select {
	case outcome := <-w.outcome:
		if outcome.GetProblem() != "" {
			return "could not flush: " + outcome.GetProblem()
		}
		return ""
	case <-ctx.Done():
		return fmt.Sprintf("did not finish its flush within %v", time.Since(began).Round(100*time.Millisecond))
	}
}

// Report passes a node's answer to the requests that arrived before its event was committed.
func (f *Flusher) Report(in *metapb.ReportFlushRequest) {
	for _, w := range f.waiting.Of(flushKey{in.GetVolumeId(), in.GetNode()}) {
		if in.GetIndex() <= w.after {
			continue
		}
		offer(w.received, struct{}{})
		if in.GetOutcome() != nil {
			offer(w.outcome, in.GetOutcome())
		}
	}
}

// offer sends a value unless the channel is full.
func offer[T any](to chan<- T, value T) {
	select {
	case to <- value:
	default:
	}
}
