package service

import (
	"context"
	"fmt"

	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/fault"
	"github.com/gabion-storage/gabion/raft/internal/access"
	"github.com/gabion-storage/gabion/raft/internal/leader"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// backupAPI serves schedules, backup policies and backup jobs.
type backupAPI struct {
	env
	snapshots *snapshotAPI
	gate      *access.Gate
	keepTime  func(ctx context.Context, expiring bool) error
}

// CommitSchedule commits a step of a schedule, and returns the volume after it unless the step
// concerns a snapshot. It is no RPC and is not forwarded, so it fails unless this server leads.
func (s *backupAPI) CommitSchedule(ctx context.Context, c *metapb.ScheduleCommand) (*metapb.Volume, error) {
	ctx, cancel := context.WithTimeout(ctx, defaultDeadline+leader.FlushTimeout)
	defer cancel()
	if _, err := s.store.cluster(ctx); err != nil {
		return nil, err
	}
	if err := s.keepTime(ctx, true); err != nil {
		return nil, err
	}
	command := &metapb.Command{Kind: &metapb.Command_Schedule{Schedule: c}}
	if c.GetBegin() != nil {
		s.snapshots.flushSources(ctx, command)
	}
	r, err := s.store.propose(ctx, command)
	vol, _ := r.Value.(*metapb.Volume)
	return vol, err
}

// RecordRepository implements the API. During an upgrade it records nothing.
func (s *backupAPI) RecordRepository(ctx context.Context, in *metapb.RecordRepositoryRequest) (*metapb.KnownRepository, error) {
	v, err := s.store.cluster(ctx)
	if err != nil {
		return nil, err
	}
	if id := in.GetRepositoryId(); id != "" && id != v.Repository(in.GetTarget()) && v.Level() >= metadata.RepositoryLevel {
		_, err = s.store.propose(ctx, &metapb.Command{Kind: &metapb.Command_RecordRepository{RecordRepository: in}})
	}
	return &metapb.KnownRepository{Target: in.GetTarget(), RepositoryId: s.store.view().Repository(in.GetTarget())}, err
}

// checkSchedules refuses a requested policy whose intervals are too short. Servers with fault
// injection, which only tests run, accept intervals of seconds.
func checkSchedules(p *metapb.Policy, faults *fault.Set) error {
	for _, kind := range metapb.ScheduleKinds() {
		spec := p.Schedule(kind).Schedule
		if spec == "" || spec == metapb.NoSchedule {
			continue
		}
		schedule, err := metapb.ParseSchedule(spec)
		if err != nil {
			return err
		}
		if schedule.Interval != 0 && schedule.Interval < metapb.MinScheduleInterval && faults == nil {
			return fmt.Errorf("%w: the %s schedule %q is too frequent: the shortest interval is 1m", block.ErrInvalid, kind.Text(), spec)
		}
	}
	return nil
}

// RunBackupJob implements the API. It records a job before it runs, since one may take hours, and
// may have an effect even if it fails.
func (s *backupAPI) RunBackupJob(in *metapb.BackupJob, stream grpc.ServerStreamingServer[metapb.BackupJobUpdate]) error {
	ctx, cancel := context.WithCancel(stream.Context())
	defer cancel()
	defer context.AfterFunc(s.lifetime, cancel)()
	call, err := access.AuthorizeJob(access.CallOf(ctx), in)
	if err != nil {
		return err
	}
	if call.Recorded {
		s.gate.Audit(call, in, nil)
	}
	return s.config.RunBackupJob(ctx, in, stream.Send)
}
