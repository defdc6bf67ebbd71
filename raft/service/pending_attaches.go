package service

import (
	"context"
	"fmt"
	"slices"
	"sync"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/faultpoint"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// pendingAttaches tracks the attaches that are being committed, by volume. Their callers may have
// given up, so a detach that finds no attachment must wait for them before it succeeds. Attaches
// accepted by an earlier leader are resolved before this one reads.
type pendingAttaches struct {
	mu sync.Mutex
	of map[block.VolumeID][]chan struct{}
}

// begin counts an attach until the returned function is called.
func (u *pendingAttaches) begin(id block.VolumeID) (end func()) {
	u.mu.Lock()
	defer u.mu.Unlock()
	if u.of == nil {
		u.of = map[block.VolumeID][]chan struct{}{}
	}
	ended := make(chan struct{})
	u.of[id] = append(u.of[id], ended)
	return func() {
		u.mu.Lock()
		defer u.mu.Unlock()
		close(ended)
		if u.of[id] = slices.DeleteFunc(u.of[id], func(c chan struct{}) bool { return c == ended }); len(u.of[id]) == 0 {
			delete(u.of, id)
		}
	}
}

// inProgress returns a channel for each attach of a volume in progress, closed when it ends.
func (u *pendingAttaches) inProgress(id block.VolumeID) []chan struct{} {
	u.mu.Lock()
	defer u.mu.Unlock()
	return slices.Clone(u.of[id])
}

// awaitAttaches waits for the attaches of a volume that are in progress.
func (s *store) awaitAttaches(ctx context.Context, id block.VolumeID) error {
	list := s.attaches.inProgress(id)
	if list == nil {
		return nil
	}
	wait, cancel := beforeDeadline(ctx, s.lifetime)
	defer cancel()
	for _, ended := range list {
		select {
		case <-ended:
		case <-wait.Done():
			return fmt.Errorf("%w: an attach of volume %s is still being committed: try again", block.ErrUnavailable, id)
		}
	}
	return nil
}

// applyAttach is apply for an attach. It keeps waiting in the background if the caller gives up, so
// that awaitAttaches sees the outcome.
func (s *store) applyAttach(ctx context.Context, volume string, command []byte) (r metadata.Result, index uint64, err error) {
	id, err := metapb.ParseVolumeID("volume id", volume)
	if err != nil {
		return r, 0, err
	}
	end := s.attaches.begin(id)
	if err := ctx.Err(); err != nil { // after begin: either a later call waits, or nothing is proposed
		end()
		return r, 0, fmt.Errorf("%w: %w", block.ErrUnavailable, err)
	}
	done := make(chan struct{})
	var out struct {
		r     metadata.Result
		index uint64
		err   error
	}
	s.background(func(lifetime context.Context) {
		defer close(done)
		defer end()
		if out.err = s.faults.Hit(faultpoint.MetadataLog, volume); out.err == nil {
			out.r, out.index, out.err = s.apply(lifetime, command)
		}
	})
	select {
	case <-done:
		return out.r, out.index, out.err
	case <-ctx.Done():
		return r, 0, fmt.Errorf("%w: the command was submitted and may still be committed: %w", block.ErrUnknown, ctx.Err())
	}
}
