package storagenode

import (
	"context"
	"errors"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/daemon"
	"github.com/gabion-storage/gabion/nbd"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/primary"
	"github.com/gabion-storage/gabion/server/primary/core"
)

// relayStall is how long relayed clients may get no answer. It gives the primary, which knows more,
// the time to report first.
const relayStall = 2 * core.LongWait

// stallWatch finds the volumes whose clients get no answers from a primary on another server. That
// primary may never see their requests. The zero value is ready to use.
type stallWatch struct {
	mu    sync.Mutex
	opens map[block.VolumeID]daemon.Progress // of new connections; what has ended counts until the next sample

	stalls map[block.VolumeID]stall // used by sample only
}

// stall is a time in which a volume's clients have waited, and none was answered.
type stall struct {
	since    time.Time
	requests daemon.Progress // at the last sample
	primary  string          // see follow
}

// countOpen adds to the counts of a volume's new connections.
func (w *stallWatch) countOpen(id block.VolumeID, change daemon.Progress) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.opens == nil {
		w.opens = map[block.VolumeID]daemon.Progress{}
	}
	p := w.opens[id]
	w.opens[id] = daemon.Progress{Waiting: p.Waiting + change.Waiting, Answered: p.Answered + change.Answered, Dropped: p.Dropped + change.Dropped}
}

func (w *stallWatch) takeOpens() map[block.VolumeID]daemon.Progress {
	w.mu.Lock()
	defer w.mu.Unlock()
	taken := w.opens
	w.opens = map[block.VolumeID]daemon.Progress{}
	for id, p := range taken {
		if p.Waiting > 0 {
			w.opens[id] = daemon.Progress{Waiting: p.Waiting}
		}
	}
	return taken
}

// sample takes the counts of requests, and returns the long stalls of the watched volumes. A stall
// outlasts the reconnects of a client, which drop its requests.
func (w *stallWatch) sample(requests map[block.VolumeID]daemon.Progress, watched func(block.VolumeID) bool, now time.Time) (list []*metapb.Wait) {
	opens, stalls := w.takeOpens(), map[block.VolumeID]stall{}
	for id := range opens {
		if _, listed := requests[id]; !listed { // so that the loop visits it
			requests[id] = daemon.Progress{}
		}
	}
	for id, r := range requests {
		s, known := w.stalls[id]
		o := opens[id]
		waits, retries := r.Waiting+o.Waiting > 0, known && (r.Dropped > s.requests.Dropped || o.Dropped > 0)
		if !waits && !retries || !watched(id) {
			continue
		}
		if !known || r.Answered > s.requests.Answered || o.Answered > 0 {
			s.since = now
		}
		stalls[id] = stall{s.since, r, s.primary}
		if age := now.Sub(s.since); age >= relayStall {
			list = append(list, &metapb.Wait{
				VolumeId: id.String(), Reason: metapb.Wait_PRIMARY, Seconds: uint32(age / time.Second),
				Connection: r.Waiting == 0 && r.Dropped == s.requests.Dropped, Stuck: age >= core.StuckWait,
			})
		}
	}
	w.stalls = stalls
	return list
}

// follow ends the stalls of the volumes whose primary has changed, because the new one has not caused
// them. It must precede each sample.
func (w *stallWatch) follow(primaryOf func(block.VolumeID) string) {
	for id, s := range w.stalls {
		now := primaryOf(id)
		if w.stalls[id] = (stall{s.since, s.requests, now}); s.primary != "" && s.primary != now {
			delete(w.stalls, id)
		}
	}
}

// relaysUnlimited reports whether another server is a volume's primary, and no rate limit can explain
// its silence.
func (s *Server) relaysUnlimited(id block.VolumeID) bool {
	view := s.machine.View()
	node, policy := view.Grant(id).GetNode(), view.Volume(id).GetPolicy()
	return node != "" && node != s.Node && policy.GetIops() == 0 && policy.GetThroughput() == 0
}

// watchedExports tells a stallWatch of the connections that wait to be answered.
type watchedExports struct {
	nbd.Exports
	stalls  *stallWatch
	watched func(block.VolumeID) bool
}

// Open implements nbd.Exports. A refusal is an answer. A success is none, because a client that
// keeps reconnecting may still get no request through.
func (e watchedExports) Open(ctx context.Context, name string, s block.Stream) (block.Device, error) {
	id, _, ok := primary.TokenOf(name)
	if !ok || !e.watched(id) {
		return e.Exports.Open(ctx, name, s)
	}
	e.stalls.countOpen(id, daemon.Progress{Waiting: 1})
	d, err := e.Exports.Open(ctx, name, s)
	end := daemon.Progress{Waiting: -1}
	switch {
	case err == nil:
	case ctx.Err() != nil || errors.Is(err, block.ErrUnavailable):
		end.Dropped = 1
	default:
		end.Answered = 1
	}
	e.stalls.countOpen(id, end)
	return d, err
}
