package service

import (
	"context"
	"fmt"
	"sync"
	"time"

	"golang.org/x/time/rate"
	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

// Watch implements the API. It reads events from the state, which keeps the newest, so a watcher
// needs no queue and delays nothing. A watcher that falls too far behind is disconnected.
func (s *Service) Watch(in *metapb.WatchRequest, stream grpc.ServerStreamingServer[metapb.Event]) error {
	v, changed := s.machine.watch()
	after := in.GetAfterIndex()
	switch {
	case after == 0 && in.GetHistory():
		after = v.ForgottenEvents()
	case after == 0:
		after = v.Index()
	}
	began := after
	for {
		events, kept := v.Events(after)
		switch {
		case !kept && after == began:
			return fmt.Errorf("%w: events after index %d are no longer kept: read the current state, then watch again", metapb.ErrIndexGone, after)
		case !kept:
			return fmt.Errorf("%w: events after index %d were dropped before they could be sent: read the current state, then watch again", metapb.ErrSlowWatcher, after)
		}
		for _, e := range events {
			if err := stream.Send(nameDisksInEvent(v, e)); err != nil {
				return err
			}
			after = e.GetIndex()
		}
		if !in.GetFollow() {
			return nil
		}
		select {
		case <-changed:
		case <-stream.Context().Done():
			return stream.Context().Err()
		case <-s.life.Done():
			return fmt.Errorf("%w: this metadata server is stopping: watch on another server", block.ErrShutdown)
		}
		v, changed = s.machine.watch()
	}
}

// ReportEvent implements the API. Events above the rate limit for their object are dropped
// silently, since the caller could not act on an error.
func (s *Service) ReportEvent(ctx context.Context, in *metapb.ReportEventRequest) (*metapb.ReportEventResponse, error) {
	e := in.GetEvent()
	v, err := s.cluster(ctx)
	if err != nil {
		return nil, err
	}
	if !s.events.allow(e.GetType()+"\x00"+e.GetVolumeId()+"\x00"+e.GetDiskId()+"\x00"+e.GetNode()) && !newDamage(v, e) {
		return &metapb.ReportEventResponse{}, nil
	}
	_, err = s.propose(ctx, &metapb.Command{Kind: &metapb.Command_RecordEvent{RecordEvent: &metapb.RecordEvent{Event: e}}})
	if err != nil {
		return nil, err
	}
	return &metapb.ReportEventResponse{}, nil
}

// newDamage reports whether an event is the first report of damage since the start of its volume's
// newest scrub. Dropping it would hide the damage from the status.
func newDamage(v *metadata.View, e *metapb.Event) bool {
	vol, _, err := findID(v, e.GetVolumeId())
	if err != nil || !metadata.ReportsDamage(e) || !v.Checksums(vol) {
		return false
	}
	state := vol.GetIntegrity()
	return state.GetDamage() == nil || state.GetDamage().GetScrub() < state.GetScrubs()
}

// limiter is a token bucket per key.
type limiter struct {
	mu   sync.Mutex
	keys map[string]*rate.Limiter
}

const (
	eventBurst  = 5
	eventEvery  = 10 * time.Second
	limiterKeys = 4096
)

func newLimiter() *limiter { return &limiter{keys: map[string]*rate.Limiter{}} }

func (l *limiter) allow(key string) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	k := l.keys[key]
	if k == nil {
		if len(l.keys) >= limiterKeys {
			clear(l.keys)
		}
		k = rate.NewLimiter(rate.Every(eventEvery), eventBurst)
		l.keys[key] = k
	}
	return k.Allow()
}
