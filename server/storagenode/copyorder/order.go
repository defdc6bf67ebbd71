// Package copyorder makes a snapshot reach a disk after its source and the newer snapshots, so that
// only its differences are copied. See "The order of a family" in server/primary/PACING.md.
package copyorder

import (
	"context"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/raft/metadata"
)

const (
	pollEvery = 2 * time.Millisecond
	// watchFor ends a watch that was not renewed, because its volume has closed.
	watchFor = time.Second
)

// Order creates the holds of one server, and wakes them. It is safe for concurrent use.
type Order struct {
	view  func() *metadata.View
	added chan struct{} // capacity 1: there is a watch

	mu      sync.Mutex
	watches map[*Hold]watch
}

// watch is the version of the volume that a hold waits for.
type watch struct {
	volume  block.VolumeID
	version uint64
	seenIn  uint64 // the index of the last state that had this version
	until   time.Time
}

// New returns an Order that reads the server's own copy of the metadata.
func New(view func() *metadata.View) *Order {
	return &Order{view: view, added: make(chan struct{}, 1), watches: map[*Hold]watch{}}
}

// Hold returns the hold for one resync or move of a snapshot to a disk, which is zero for a drop.
// Run calls wake when the volume that it waits for has changed.
func (o *Order) Hold(snapshot block.VolumeID, to block.DiskID, wake func()) *Hold {
	h := &Hold{order: o, snapshot: snapshot, wake: wake}
	if !to.IsZero() {
		h.disk = to.String()
	}
	return h
}

func (o *Order) watch(h *Hold, v *metadata.View, id block.VolumeID) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.watches[h] = watch{id, v.Volume(id).GetVersion(), v.Index(), time.Now().Add(watchFor)}
	select {
	case o.added <- struct{}{}:
	default:
	}
}

// Run wakes holds until ctx ends. It polls while any waits, because the arrival of an extent group
// causes no event.
func (o *Order) Run(ctx context.Context) {
	for wait.SleepOr(ctx, time.Hour, o.added) {
		for more := true; more && wait.Sleep(ctx, pollEvery); {
			var due []*Hold
			due, more = o.endWatches()
			for _, h := range due {
				h.wake()
			}
		}
	}
}

// endWatches returns the holds whose volumes have changed, and whether others still wait.
func (o *Order) endWatches() (due []*Hold, more bool) {
	o.mu.Lock()
	defer o.mu.Unlock()
	v, now := o.view(), time.Now()
	for h, w := range o.watches {
		switch {
		case now.After(w.until):
			delete(o.watches, h)
		case w.seenIn == v.Index():
		case v.Volume(w.volume).GetVersion() != w.version:
			delete(o.watches, h)
			due = append(due, h)
		default:
			w.seenIn = v.Index()
			o.watches[h] = w
		}
	}
	return due, len(o.watches) > 0
}
