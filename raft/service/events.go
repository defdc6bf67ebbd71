package service

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"golang.org/x/time/rate"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/internal/diagnosis"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// eventAPI records and lists events.
type eventAPI struct {
	*env
	limiter limiter
}

// maxEventTypes bounds the work of one ListEvents.
const maxEventTypes = 100

// ListEvents implements the API. Like Watch it reads this server's own state, so the history is
// available without a Raft leader.
func (s *eventAPI) ListEvents(_ context.Context, in *metapb.ListEventsRequest) (*metapb.ListEventsResponse, error) {
	if n := len(in.GetTypes()); n > maxEventTypes {
		return nil, fmt.Errorf("%w: the filter names %d event types; at most %d are allowed", block.ErrInvalid, n, maxEventTypes)
	}
	if in.GetMaxEntries() < 0 {
		return nil, fmt.Errorf("%w: the number of events to list is negative", block.ErrInvalid)
	}
	v := s.store.view()
	groups := v.History(in)
	for i, g := range groups {
		groups[i] = proto.CloneOf(g)
		groups[i].First = diagnosis.NameDisksInEvent(v, g.GetFirst())
	}
	return &metapb.ListEventsResponse{Groups: groups, Index: v.Index()}, nil
}

// leaderlessWatch is how long a watch waits for its server to learn of a leader.
const leaderlessWatch = 5 * time.Second

// Watch implements the API. It reads events from the state, which keeps the newest, so a watcher
// needs no queue and delays nothing. A watcher that falls too far behind is disconnected, and so is
// one whose server has no leader, because other servers may have newer events.
func (s *eventAPI) Watch(in *metapb.WatchRequest, stream grpc.ServerStreamingServer[metapb.Event]) error {
	v, changed := s.store.machine.watch()
	after := in.GetAfterIndex()
	switch {
	case after == 0 && in.GetHistory():
		after = v.ForgottenEvents()
	case after == 0:
		after = v.Index()
	}
	began := after
	var cutOff <-chan time.Time
	for {
		events, kept := v.Events(after)
		switch {
		case !kept && after == began:
			return fmt.Errorf("%w: events after index %d are no longer kept: read the current state, then watch again", metapb.ErrIndexGone, after)
		case !kept:
			return fmt.Errorf("%w: events after index %d were dropped before they could be sent: read the current state, then watch again", metapb.ErrSlowWatcher, after)
		}
		for _, e := range events {
			if err := stream.Send(diagnosis.NameDisksInEvent(v, e)); err != nil {
				return err
			}
			after = e.GetIndex()
		}
		if !in.GetFollow() {
			return nil
		}
		_, leadership := s.consensus.Leadership()
		if leader, _ := s.consensus.Leader(); leader != "" {
			cutOff = nil
		} else if cutOff == nil {
			cutOff = time.After(leaderlessWatch)
		}
		select {
		case <-changed:
		case <-leadership:
		case <-cutOff:
			return fmt.Errorf("%w: this metadata server has had no leader for %v: watch on another server", block.ErrUnavailable, leaderlessWatch)
		case <-stream.Context().Done():
			return stream.Context().Err()
		case <-s.lifetime.Done():
			return fmt.Errorf("%w: this metadata server is stopping: watch on another server", block.ErrShutdown)
		}
		v, changed = s.store.machine.watch()
	}
}

// ReportEvent implements the API. Events above the rate limit for their object are dropped
// silently, since the caller could not act on an error.
func (s *eventAPI) ReportEvent(ctx context.Context, in *metapb.ReportEventRequest) (*metapb.ReportEventResponse, error) {
	e := in.GetEvent()
	v, err := s.store.cluster(ctx)
	if err != nil {
		return nil, err
	}
	key := e.GetType() + "\x00" + e.GetVolumeId() + "\x00" + e.GetDiskId() + "\x00" + e.GetNode()
	if staleBlockage(v, e) || !s.limiter.allow(key) && !newDamage(v, e) && !endsBlockage(v, e) {
		return &metapb.ReportEventResponse{}, nil
	}
	_, err = s.store.propose(ctx, &metapb.Command{Kind: &metapb.Command_RecordEvent{RecordEvent: &metapb.RecordEvent{Event: e}}})
	return &metapb.ReportEventResponse{}, err
}

// newDamage reports whether an event is the first report of damage since the start of its volume's
// newest scrub. Dropping it would hide the damage from the status.
func newDamage(v *metadata.View, e *metapb.Event) bool {
	vol, _, err := query.VolumeByID(v, e.GetVolumeId())
	if err != nil || !metadata.ReportsDamage(e) || !vol.GetPolicy().WantsChecksums() {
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

func (l *limiter) allow(key string) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	k := l.keys[key]
	if k == nil {
		if l.keys == nil || len(l.keys) >= limiterKeys {
			l.keys = map[string]*rate.Limiter{}
		}
		k = rate.NewLimiter(rate.Every(eventEvery), eventBurst)
		l.keys[key] = k
	}
	return k.Allow()
}

// The events by which a primary says that a volume waits for a disk, and no longer does.
const (
	volumeBlocked = "VolumeBlocked"
	volumeResumed = "VolumeResumed"
)

// blockage is a VolumeBlocked event that no VolumeResumed has followed.
type blockage struct {
	disk      string
	inherited bool // an earlier primary reported it, so the present one does not know it
}

// blockages returns those of a volume among the kept events.
func blockages(v *metadata.View, volume string) (open []blockage) {
	events, _ := v.Events(v.ForgottenEvents())
	var seen []string
	granted := false
	for _, e := range slices.Backward(events) {
		switch kind, disk := e.GetType(), e.GetDiskId(); {
		case e.GetVolumeId() != volume:
		case kind == metadata.PrimaryGranted:
			granted = true
		case (kind == volumeBlocked || kind == volumeResumed) && !slices.Contains(seen, disk):
			if seen = append(seen, disk); kind == volumeBlocked {
				open = append(open, blockage{disk, granted})
			}
		}
	}
	return open
}

// endsBlockage reports whether an event ends a blockage. Dropping it would leave the volume blocked
// in the history.
func endsBlockage(v *metadata.View, e *metapb.Event) bool {
	return e.GetType() == volumeResumed &&
		slices.ContainsFunc(blockages(v, e.GetVolumeId()), func(b blockage) bool { return b.disk == e.GetDiskId() })
}

// staleBlockage reports whether an event is a VolumeBlocked of a primary that was replaced. Clients
// no longer wait for that one.
func staleBlockage(v *metadata.View, e *metapb.Event) bool {
	if e.GetType() != volumeBlocked {
		return false
	}
	_, id, err := query.VolumeByID(v, e.GetVolumeId())
	return err == nil && v.Grant(id).GetNode() != e.GetNode()
}

// endInheritedBlockages records VolumeResumed for each disk that an earlier primary waited for, once
// the present one has admitted it or marked it out.
func (s *eventAPI) endInheritedBlockages(ctx context.Context, volume string) {
	v := s.store.view()
	_, id, err := query.VolumeByID(v, volume)
	if err != nil {
		return
	}
	grant := v.Grant(id)
	for _, b := range blockages(v, volume) {
		waits := func(m *metapb.Replica) bool {
			return m.GetDiskId() == b.disk && m.GetState() == metapb.Replica_IN && m.GetAdmittedGeneration() != grant.GetGeneration()
		}
		if !b.inherited || slices.ContainsFunc(v.ReplicaRecords(id), waits) {
			continue
		}
		// The primary's command is committed, so a failure must not reach it.
		_, _ = s.ReportEvent(ctx, &metapb.ReportEventRequest{Event: &metapb.Event{
			Type: volumeResumed, VolumeId: volume, DiskId: b.disk, Node: grant.GetNode(),
			Message: fmt.Sprintf("requests no longer wait for disk %s", b.disk),
		}})
	}
}
