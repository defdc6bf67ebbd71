package service

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/faultpoint"
	"github.com/gabion-storage/gabion/raft/internal/barrier"
	"github.com/gabion-storage/gabion/raft/internal/leader"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/internal/space"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// snapshotAPI creates snapshots, group snapshots and clones, and compares snapshots.
type snapshotAPI struct{ *env }

// CutVolume implements the API. It commits the snapshot or clone as pending, then waits for the
// source's primary to complete it. A repeated call with the same name waits for the same volume.
func (s *snapshotAPI) CutVolume(ctx context.Context, in *metapb.CutVolumeRequest) (*metapb.Volume, error) {
	v, err := s.store.cluster(ctx)
	if err != nil {
		return nil, err
	}
	if err := s.faults.Hit(faultpoint.MetadataCreate, in.GetVolume().GetName()); err != nil {
		return nil, err
	}
	vol, err := s.requestClone(ctx, v, in)
	if err != nil || !vol.GetSource().GetPending() {
		return vol, err
	}
	return s.awaitClone(ctx, vol)
}

// requestClone commits a snapshot or clone as pending, or returns the one that exists. Its policy
// and rack depend on the state, so a refused command is retried if a newer state yields another
// one.
func (s *snapshotAPI) requestClone(ctx context.Context, v *metadata.View, in *metapb.CutVolumeRequest) (*metapb.Volume, error) {
	c, err := s.cloneCommand(v, in)
	for err == nil {
		command := &metapb.Command{Kind: &metapb.Command_CreateVolume{CreateVolume: c}}
		if !in.GetSkipFlush() {
			s.flushSources(ctx, command)
		}
		r, refusal := s.store.propose(ctx, command)
		if refusal == nil {
			vol, err := value[*metapb.Volume](r, nil)
			if err == nil && r.Changed {
				s.reclaimForClone(ctx, vol)
			}
			return vol, err
		}
		if !errors.Is(refusal, block.ErrInvalid) && !errors.Is(refusal, block.ErrNoSpace) && !errors.Is(refusal, block.ErrExists) {
			return nil, refusal
		}
		refused := c
		if c, err = s.cloneCommand(s.store.view(), in); err == nil && c.Rack == refused.Rack && proto.Equal(c.Policy, refused.Policy) {
			return nil, refusal
		}
	}
	return nil, fmt.Errorf("volume %q: %w", in.GetVolume().GetName(), err)
}

// cloneCommand builds the command that creates a snapshot or clone.
func (s *snapshotAPI) cloneCommand(v *metadata.View, in *metapb.CutVolumeRequest) (*metapb.CreateVolume, error) {
	if in.GetSource() == nil {
		return nil, fmt.Errorf("%w: the request names no source volume", block.ErrInvalid)
	}
	if in.GetSnapshot() && (in.GetVolume().GetSize() != 0 || in.GetVolume().GetPolicy() != nil) {
		return nil, fmt.Errorf("%w: a snapshot inherits the size and policy of its source: omit both", block.ErrInvalid)
	}
	like, id, err := sourceOf(v, in)
	if err := cmp.Or(err, checkNewName(v, in.GetVolume().GetName())); err != nil {
		return nil, err
	}
	c := &metapb.CreateVolume{
		Id: block.NewUUID().String(), Name: in.GetVolume().GetName(), Size: in.GetVolume().GetSize(), Source: id, Snapshot: in.GetSnapshot(),
		Claim: in.GetVolume().GetClaim(), Load: in.GetVolume().GetLoad(), // the state machine refuses a load
	}
	if v.Level() >= metadata.BaselineLevel {
		c.BackupSeries = in.GetBackupSeries()
	}
	return c, s.setClonePolicy(v, c, in, like)
}

// sourceOf returns the source's id and the volume to inherit the policy from. That is the source
// itself, or its existing clone with the requested name: if the source has been deleted, or if the
// request leaves the policy to the cluster, which might choose another one now.
func sourceOf(v *metadata.View, in *metapb.CutVolumeRequest) (like *metapb.Volume, id string, err error) {
	source, _, err := query.Volume(v, in.GetSource())
	old := v.VolumeByName(in.GetVolume().GetName())
	if err == nil && old.GetSource().GetVolumeId() == source.GetId() && (in.GetSnapshot() || in.GetAsNew()) {
		return old, source.GetId(), nil
	}
	if !isNotFound(err) {
		return source, source.GetId(), err
	}
	if from := old.GetSource(); from != nil && (from.GetVolumeId() == in.GetSource().GetId() || from.GetVolumeName() == in.GetSource().GetName()) {
		return old, from.GetVolumeId(), nil
	}
	return nil, "", err
}

// awaitClone waits until a clone is ready, replacing the source's primary if it is unreachable. It
// gives up at once if the source gains data on a healthy disk that cannot hold the clone, or if the
// space for its copy is gone.
func (s *snapshotAPI) awaitClone(ctx context.Context, vol *metapb.Volume) (*metapb.Volume, error) {
	s.leader.Clones.Requested(vol.GetId())
	id, source := query.ID(vol.GetId()), query.ID(vol.GetSource().GetVolumeId())
	var noRoom error
	refusal := func(v *metadata.View) error {
		return cmp.Or(noRoom, v.MayClone(source), query.CheckSourceDisks(v, source, vol.GetSize()))
	}
	wait, cancel := beforeDeadline(ctx, s.lifetime)
	defer cancel()
	attempt := vol.GetSource().GetTakenAt()
	v, err := s.confirmer.awaitPrimary(wait, source, func(v *metadata.View) bool {
		from := v.Volume(id).GetSource()
		if from.GetPending() && attempt != 0 && time.Duration(from.GetTakenAt()-attempt) >= attemptReported {
			noRoom = s.reviewClone(ctx, v, vol)
		}
		attempt = from.GetTakenAt()
		return !from.GetPending() || noRoom != nil || from.GetTakenAt() == 0 && refusal(v) != nil && !hasFailedReplica(v, source)
	})
	s.leader.Clones.Requested(vol.GetId())
	if v.Volume(id).GetSource().GetPending() {
		if why := refusal(v); why != nil { // a refused caller will neither retry nor clean up
			_, err = s.store.propose(ctx, &metapb.Command{Kind: &metapb.Command_DeleteVolume{DeleteVolume: &metapb.DeleteVolume{Id: vol.GetId(), Version: v.Volume(id).GetVersion()}}})
			if err != nil {
				return nil, fmt.Errorf("%w: volume %q is not ready yet: %v", block.ErrUnavailable, vol.GetName(), why)
			}
			return nil, fmt.Errorf("volume %q: %w", vol.GetName(), why)
		}
		from := s.observer.observe(v).Holdup(v.Volume(id)).GetSource()
		what := fmt.Sprintf("volume %q is being created from volume %q", vol.GetName(), from.GetVolumeName())
		if g := from.GetGroup(); g != nil {
			what = fmt.Sprintf("group snapshot %q includes volume %q", g.GetName(), from.GetVolumeName())
		}
		return nil, s.confirmer.unconfirmed(v, query.ID(from.GetVolumeId()), what, err)
	}
	if now := v.Volume(id); now != nil {
		return now, nil
	}
	return nil, fmt.Errorf("%w: volume %q was deleted before it was ready: try again", block.ErrUnavailable, vol.GetName())
}

// hasFailedReplica reports whether an in-sync replica of a volume is on a disk that has failed.
func hasFailedReplica(v *metadata.View, id block.VolumeID) bool {
	return slices.ContainsFunc(v.Replicas(id), func(m *metapb.Replica) bool {
		return m.GetState() == metapb.Replica_IN && query.Disk(v, m.GetDiskId()).GetState() == metapb.Disk_FAILED
	})
}

// setClonePolicy gives the command for a snapshot or clone its policy and rack. like is the volume
// to inherit from.
func (s *snapshotAPI) setClonePolicy(v *metadata.View, c *metapb.CreateVolume, in *metapb.CutVolumeRequest, like *metapb.Volume) error {
	requested, err := racksOf(in.GetVolume().GetRacks())
	if err = cmp.Or(err, checkSchedules(in.GetVolume().GetPolicy(), s.faults)); err != nil {
		return err
	}
	c.Converge = !c.Snapshot
	asNew := c.Converge && in.GetAsNew() && like.GetName() != c.Name
	c.Policy, c.Rack = proto.CloneOf(like.Wanted()), like.GetRack()
	if like.GetName() != c.Name { // schedules cost space and traffic, so a clone has only those that it requests
		c.Policy.ClearSchedules()
	}
	if asNew {
		c.Policy, c.Rack = &metapb.Policy{BlockSize: c.Policy.GetBlockSize(), FsType: c.Policy.GetFsType()}, ""
	}
	if in.GetAnyDiskType() {
		c.Policy.DiskType = ""
	}
	proto.Merge(c.Policy, withSafeDurability(c.Policy, in.GetVolume().GetPolicy()))
	c.Policy = c.Policy.WithDefaults(v.Cluster())

	oneRack := c.Policy.GetAccess() == metapb.Policy_SAME_RACK
	elsewhere := len(requested) > 0 && !slices.Contains(requested, c.Rack)
	switch {
	case c.Converge && (elsewhere || oneRack && (asNew || like.GetPolicy().GetAccess() != metapb.Policy_SAME_RACK)):
		c.Rack, err = s.rackForClone(v, c, like, requested)
		return err
	case oneRack && elsewhere:
		return fmt.Errorf("%w: the clone cannot be used in rack %s, because all replicas of volume %q are in rack %q: request that rack",
			block.ErrNoSpace, rackNames(requested, " or "), like.GetName(), c.Rack)
	}
	return nil
}

// rackForClone chooses a clone's rack like that of a new volume. If any rack will do, it prefers
// the source's, where less data must be copied.
func (s *snapshotAPI) rackForClone(v *metadata.View, c *metapb.CreateVolume, source *metapb.Volume, requested []string) (string, error) {
	c = proto.CloneOf(c)
	c.Size = cmp.Or(c.Size, source.GetWantedSize())
	if len(requested) == 0 && source.GetRack() != "" && v.VolumeByName(c.Name) == nil {
		if rack, err := rackFor(v, s.nodes, c, []string{source.GetRack()}); err == nil {
			return rack, nil
		}
	}
	return rackFor(v, s.nodes, c, requested)
}

// reclaimForClone makes room for an accepted clone. Its attempts fail until there is some.
func (s *snapshotAPI) reclaimForClone(ctx context.Context, clone *metapb.Volume) {
	if need := space.CloneNeed(s.store.view(), &s.nodes.Usage, clone); !need.None() {
		_, err := s.leader.Reclaimer.ForNeed(ctx, need)
		s.leader.LogRetry("cannot reclaim space for a clone; retrying", err)
	}
}

// attemptReported is the time between two attempts of a clone after which the disks' reports no
// longer include the failed one's copy.
const attemptReported = 4 * time.Second

// reviewClone repeats the admission of a clone whose next attempt is starting. The first one used
// reports that lag, and other volumes may have taken the space since.
func (s *snapshotAPI) reviewClone(ctx context.Context, v *metadata.View, clone *metapb.Volume) error {
	need := space.CloneNeed(v, &s.nodes.Usage, clone)
	if need.None() {
		return nil
	}
	err := s.space.Current(v).Admit(clone, need, space.Accepted)
	if err == nil {
		s.reclaimForClone(ctx, clone)
	}
	return err
}

// AwaitSnapshot waits until a snapshot is ready. Unlike CutVolume, it never creates one. It returns
// ErrNotFound if the snapshot was deleted.
func (s *snapshotAPI) AwaitSnapshot(ctx context.Context, id string) (*metapb.Volume, error) {
	vol, _, err := query.VolumeByID(s.store.view(), id)
	if err != nil || !vol.GetSource().GetPending() {
		return vol, err
	}
	return s.awaitClone(ctx, vol)
}

// ReleaseSnapshot implements the API.
func (s *snapshotAPI) ReleaseSnapshot(ctx context.Context, in *metapb.ReleaseSnapshotRequest) (*metapb.Volume, error) {
	return s.store.proposeUndo(ctx, &metapb.UndoCommand{Kind: &metapb.UndoCommand_Release{Release: in}})
}

// flushSources flushes the volumes that a command is about to clone, and adds the outcomes to the
// command. A command that would be refused, or that repeats an earlier one, flushes nothing. The
// caller must have read the state since its request arrived.
func (s *snapshotAPI) flushSources(ctx context.Context, c *metapb.Command) {
	v := s.store.view()
	c.Level = v.Level()
	if _, final := s.store.dryRun(c); final {
		return
	}
	ctx, cancel := halfOf(ctx, leader.FlushTimeout)
	defer cancel()
	defer context.AfterFunc(s.lifetime, cancel)()
	var sources sync.WaitGroup
	defer sources.Wait()
	flush := func(source string, outcome **metapb.Flush) {
		sources.Go(func() { *outcome = s.leader.Flusher.Flush(ctx, v, query.ID(source)) })
	}
	switch create, begin := c.GetCreateVolume(), c.GetSchedule().GetBegin(); {
	case groupIn(c) != nil:
		for _, m := range groupIn(c).GetMembers() {
			flush(m.GetSourceId(), &m.Flush)
		}
	case create != nil:
		flush(create.GetSource(), &create.Flush)
	case begin != nil:
		flush(c.GetSchedule().GetVolumeId(), &begin.Flush)
	}
}

// ReportFlush implements the API.
func (s *snapshotAPI) ReportFlush(ctx context.Context, in *metapb.ReportFlushRequest) (*metapb.ReportFlushResponse, error) {
	_, err := s.store.cluster(ctx)
	if err == nil {
		s.leader.Flusher.Report(in)
	}
	return &metapb.ReportFlushResponse{}, err
}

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
