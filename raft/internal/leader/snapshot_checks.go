package leader

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const (
	checkStepTimeout = 30 * time.Second // for one call, which may have to open the snapshot's chain
	checkLifetime    = time.Minute      // of a result, so that a repeated request finds it
)

// SnapshotChecks has disks open a snapshot and look for lost blocks before a revert; see
// raft/metadata/REVERTS.md. A check outlives its request, because a large snapshot takes longer
// than clients wait for one call.
type SnapshotChecks struct {
	Env
	DiffImages func(context.Context, *metapb.Node, *metapb.DiffImagesRequest) (*metapb.DiffImagesResponse, error)
	// Go runs a check in the background.
	Go func(func(context.Context))

	mu     sync.Mutex
	checks map[block.VolumeID]*snapshotCheck
}

// SnapshotState is the result of a check.
type SnapshotState struct {
	// Unopened says why no disk could open some extent group, or is nil.
	Unopened error
	// Lost means that some extent group has lost blocks on every disk that could open it.
	Lost bool
}

// snapshotCheck belongs to its goroutine until done is closed.
type snapshotCheck struct {
	SnapshotState
	id        block.VolumeID
	witnesses map[block.GroupIndex]string // the disk on which each extent group is intact
	failures  map[string]int              // by disk id
	done      chan struct{}

	// Guarded by SnapshotChecks.mu.
	ended   time.Time        // zero while it runs
	resume  bool             // the next request starts a check that keeps the witnesses
	stuck   error            // why this check, or the one that it resumes, has not got past stuckAt
	stuckAt block.GroupIndex // valid if stuck is set
}

// Await starts or joins the check of a snapshot. If ctx ends first, it returns the failure that the
// check is retrying, or else ctx's error.
func (s *SnapshotChecks) Await(ctx context.Context, id block.VolumeID) (SnapshotState, error) {
	for ctx.Err() == nil {
		c := s.join(id)
		select {
		case <-c.done:
		case <-ctx.Done():
			continue
		}
		switch {
		case Unanswered(c.Unopened):
			s.resumeLater(c)
		case c.Unopened != nil || c.Lost: // the next request may follow a repair
			s.Forget(id)
		case !s.allWitnessed(c):
			s.resumeLater(c)
			continue
		}
		return c.SnapshotState, nil
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if c := s.checks[id]; c != nil && Unanswered(c.stuck) {
		return SnapshotState{Unopened: c.stuck}, nil
	}
	return SnapshotState{}, ctx.Err()
}

func (s *SnapshotChecks) resumeLater(c *snapshotCheck) {
	s.mu.Lock()
	defer s.mu.Unlock()
	c.resume = true
}

// Forget drops the result of a snapshot's finished check.
func (s *SnapshotChecks) Forget(id block.VolumeID) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if c := s.checks[id]; c != nil && !c.ended.IsZero() {
		delete(s.checks, id)
	}
}

func (s *SnapshotChecks) join(id block.VolumeID) *snapshotCheck {
	s.mu.Lock()
	defer s.mu.Unlock()
	maps.DeleteFunc(s.checks, func(_ block.VolumeID, c *snapshotCheck) bool {
		return !c.ended.IsZero() && s.Clock().Sub(c.ended) > checkLifetime
	})
	last := s.checks[id]
	if last != nil && !last.resume {
		return last
	}
	if s.checks == nil {
		s.checks = map[block.VolumeID]*snapshotCheck{}
	}
	c := &snapshotCheck{id: id, witnesses: map[block.GroupIndex]string{}, failures: map[string]int{}, done: make(chan struct{})}
	if last != nil {
		c.witnesses, c.failures, c.stuck, c.stuckAt = maps.Clone(last.witnesses), maps.Clone(last.failures), last.stuck, last.stuckAt
	}
	s.checks[id] = c
	s.Go(func(ctx context.Context) {
		defer close(c.done)
		s.run(ctx, c)
		s.mu.Lock()
		defer s.mu.Unlock()
		c.ended = s.Clock()
	})
	return c
}

// witnessed reports whether a revert can still use the replica of an extent group that was found
// intact. Its replacement does not count, because that may be a copy of a damaged replica.
func (s *SnapshotChecks) witnessed(v *metadata.View, c *snapshotCheck, group block.GroupIndex) bool {
	return slices.ContainsFunc(s.replicas(v, c.id, group), func(m *metapb.Replica) bool { return m.GetDiskId() == c.witnesses[group] })
}

func (s *SnapshotChecks) allWitnessed(c *snapshotCheck) bool {
	v := s.View()
	for r := range v.ExtentGroups(c.id) {
		if !s.witnessed(v, c, block.GroupIndex(r.GetIndex())) {
			return false
		}
	}
	return true
}

// replicas returns the in-sync replicas on usable disks that hold an extent group.
func (s *SnapshotChecks) replicas(v *metadata.View, id block.VolumeID, group block.GroupIndex) []*metapb.Replica {
	disks := v.ExtentGroup(id, group).GetDisks()
	return slices.DeleteFunc(slices.Clone(v.ReplicaRecords(id)), func(m *metapb.Replica) bool {
		return m.GetState() != metapb.Replica_IN || !slices.Contains(disks, m.GetDiskId()) || !s.Nodes.Usable(v, query.Disk(v, m.GetDiskId()))
	})
}

func (s *SnapshotChecks) run(ctx context.Context, c *snapshotCheck) {
	for r := range s.View().ExtentGroups(c.id) {
		group, v := block.GroupIndex(r.GetIndex()), s.View()
		state := s.checkGroup(ctx, v, c, group)
		if now := s.View(); !slices.Equal(now.ExtentGroup(c.id, group).GetDisks(), v.ExtentGroup(c.id, group).GetDisks()) { // it has just moved
			state = s.checkGroup(ctx, now, c, group)
		}
		c.Unopened, c.Lost = state.Unopened, c.Lost || state.Lost
		s.mu.Lock()
		if c.Unopened != nil || group >= c.stuckAt {
			c.stuck, c.stuckAt = c.Unopened, group
		}
		s.mu.Unlock()
		if c.Unopened != nil {
			return
		}
	}
}

// checkGroup looks for one intact replica of an extent group. It asks disks that have failed last, so
// that a hung one costs only one timeout.
func (s *SnapshotChecks) checkGroup(ctx context.Context, v *metadata.View, c *snapshotCheck, group block.GroupIndex) SnapshotState {
	if s.witnessed(v, c, group) {
		return SnapshotState{}
	}
	replicas := s.replicas(v, c.id, group)
	if len(replicas) == 0 {
		return SnapshotState{Unopened: fmt.Errorf("%w: extent group %d has no reachable in-sync replica", block.ErrUnavailable, group)}
	}
	slices.SortStableFunc(replicas, func(a, b *metapb.Replica) int { return c.failures[a.GetDiskId()] - c.failures[b.GetDiskId()] })
	var failures []error
	for _, m := range replicas {
		disk := query.Disk(v, m.GetDiskId())
		switch lost, err := s.checkReplica(ctx, v, c.id, group, m); {
		case err != nil:
			c.failures[disk.GetId()]++
			failures = append(failures, fmt.Errorf("node %q: %w", disk.GetNode(), err))
		case !lost:
			c.witnesses[group] = disk.GetId()
			return SnapshotState{}
		case c.Lost: // an intact replica would not change the result
			return SnapshotState{Lost: true}
		}
	}
	if len(failures) < len(replicas) {
		return SnapshotState{Lost: true}
	}
	return SnapshotState{Unopened: failures[max(0, slices.IndexFunc(failures, Unanswered))]}
}

// Unanswered reports whether a disk's failure says nothing about its replica.
func Unanswered(err error) bool {
	return slices.ContainsFunc([]error{block.ErrUnavailable, block.ErrShutdown, context.DeadlineExceeded, context.Canceled},
		func(e error) bool { return errors.Is(err, e) })
}

func (s *SnapshotChecks) checkReplica(ctx context.Context, v *metadata.View, id block.VolumeID, group block.GroupIndex, m *metapb.Replica) (lost bool, err error) {
	image := &metapb.ImageRef{VolumeId: id.String()}
	if !m.GetChosen() { // an operator has accepted that a chosen replica is outdated
		image.AdmittedGeneration, image.Stamp = m.GetAdmittedGeneration(), m.GetStamp()
	}
	node, size := v.Node(query.Disk(v, m.GetDiskId()).GetNode()), v.Geometry().GroupSize()
	end := min((int64(group)+1)*size, v.Volume(id).GetSize())
	for off := int64(group) * size; off < end; {
		length := min(block.MaxDiff, end-off)
		step, cancel := context.WithTimeout(ctx, checkStepTimeout)
		r, err := s.DiffImages(step, node, &metapb.DiffImagesRequest{
			DiskId: m.GetDiskId(), Image: image, Offset: off, Length: length, FindLost: true,
		})
		cancel()
		if err != nil {
			return false, err
		}
		lost, off = lost || r.GetLost(), off+length-r.GetUnchecked()
	}
	return lost, nil
}
