package service

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/internal/barrier"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// CutGroup implements the API. It commits the group as pending, then waits for the sources'
// primaries to complete it.
func (s *snapshotAPI) CutGroup(ctx context.Context, in *metapb.CutGroupRequest) (*metapb.CutGroupResponse, error) {
	if _, err := s.store.cluster(ctx); err != nil {
		return nil, err
	}
	group := &metapb.CreateGroup{Id: block.NewUUID().String(), Name: in.GetName()}
	for _, source := range in.GetSourceIds() {
		id, err := metapb.ParseVolumeID("source id", source)
		if err != nil {
			return nil, err
		}
		group.Members = append(group.Members, &metapb.CreateGroup_Member{SourceId: id.String(), SnapshotId: block.NewUUID().String()})
	}
	c := &metapb.Command{Kind: &metapb.Command_CreateGroup{CreateGroup: group}}
	if !in.GetSkipFlush() {
		s.flushSources(ctx, c)
	}
	made, err := value[*metapb.CutGroupResponse](s.store.propose(ctx, c))
	if err != nil {
		return nil, err
	}
	return s.awaitGroup(ctx, made.GetSnapshots())
}

// awaitGroup waits for all members at once, because each may need its source's primary replaced.
func (s *snapshotAPI) awaitGroup(ctx context.Context, members []*metapb.Volume) (*metapb.CutGroupResponse, error) {
	ready, errs := make([]*metapb.Volume, len(members)), make([]error, len(members))
	var waits sync.WaitGroup
	for i, m := range members {
		waits.Go(func() { ready[i], errs[i] = s.AwaitSnapshot(ctx, m.GetId()) })
	}
	waits.Wait()
	for _, err := range errs { // after one member's refusal, the others only find the group deleted
		if err != nil && !errors.Is(err, block.ErrUnavailable) && !errors.Is(err, block.ErrNotFound) {
			return nil, err
		}
	}
	if err := cmp.Or(errs...); err != nil {
		return nil, err
	}
	return &metapb.CutGroupResponse{Snapshots: ready}, nil
}

// groupIn returns the group snapshot that a command creates, or nil.
func groupIn(c *metapb.Command) *metapb.CreateGroup {
	return cmp.Or(c.GetCreateGroup(), c.GetSchedule().GetBegin().GetGroup())
}

// MeetGroup implements the API. A primary that has paused waits for no linearizable read.
func (s *snapshotAPI) MeetGroup(ctx context.Context, in *metapb.MeetGroupRequest) (r *metapb.MeetGroupResponse, err error) {
	if n := len(in.GetCloneIds()); n > maxPendingClones {
		return nil, fmt.Errorf("%w: the request names %d snapshots; at most %d can be pending", block.ErrInvalid, n, maxPendingClones)
	}
	v := s.store.view()
	if in.GetAttempt() == 0 {
		if v, err = s.store.cluster(ctx); err != nil {
			return nil, err
		}
	}
	ctx, answered := beforeDeadline(ctx, s.lifetime)
	defer answered()
	timeout, leave := s.leader.Barrier.Meet(v, in, func(response *metapb.MeetGroupResponse, refusal error) {
		r, err = response, refusal
		answered()
	})
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	v, _ = s.store.machine.until(ctx, func(v *metadata.View) bool { return barrier.Outdated(v, in) != nil })
	leave(v) // it takes the table's lock, after which r and err are final
	return r, err
}
