package service

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/fault"
	"github.com/gabion-storage/gabion/raft/internal/access"
	"github.com/gabion-storage/gabion/raft/internal/leader"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// backupAPI serves schedules, backup policies and backup jobs.
type backupAPI struct {
	*env
	snapshots *snapshotAPI
}

// CommitSchedule commits a step of a schedule, and returns the volume after it unless the step
// concerns a snapshot. It is no RPC and is not forwarded, so it fails unless this server leads.
func (s *backupAPI) CommitSchedule(ctx context.Context, c *metapb.ScheduleCommand) (*metapb.Volume, error) {
	ctx, cancel := context.WithTimeout(ctx, defaultDeadline+leader.FlushTimeout)
	defer cancel()
	if _, err := s.store.cluster(ctx); err != nil {
		return nil, err
	}
	if err := s.leader.KeepTime(ctx, true); err != nil {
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

// SetBackupPolicy implements the API.
func (s *backupAPI) SetBackupPolicy(ctx context.Context, in *metapb.SetBackupPolicyRequest) (*metapb.BackupPolicy, error) {
	if err := checkSchedules(in.GetChanges(), s.faults); err != nil {
		return nil, err
	}
	if _, err := s.store.cluster(ctx); err != nil {
		return nil, err
	}
	changes := proto.Size(in.GetChanges()) > 0 || in.SkipTemporary != nil || in.ExpirePurged != nil
	if err := s.checkUndeclared(in.GetNamespace()); err != nil && changes {
		return nil, err
	}
	r, err := s.store.propose(ctx, &metapb.Command{Kind: &metapb.Command_SetBackupPolicy{SetBackupPolicy: in}})
	return value[*metapb.BackupPolicy](r, err)
}

// DeleteBackupPolicy implements the API. Deleting a policy that does not exist succeeds.
func (s *backupAPI) DeleteBackupPolicy(ctx context.Context, in *metapb.DeleteBackupPolicyRequest) (*metapb.DeleteBackupPolicyResponse, error) {
	if _, err := s.store.cluster(ctx); err != nil {
		return nil, err
	}
	if err := s.checkUndeclared(in.GetNamespace()); err != nil {
		return nil, err
	}
	_, err := s.store.propose(ctx, &metapb.Command{Kind: &metapb.Command_DeleteBackupPolicy{DeleteBackupPolicy: in}})
	return &metapb.DeleteBackupPolicyResponse{}, err
}

// ListBackupPolicies implements the API.
func (s *backupAPI) ListBackupPolicies(ctx context.Context, _ *metapb.ListBackupPoliciesRequest) (*metapb.ListBackupPoliciesResponse, error) {
	v, err := s.store.cluster(ctx)
	if err != nil {
		return nil, err
	}
	return &metapb.ListBackupPoliciesResponse{Policies: v.BackupPolicies()}, nil
}

// checkUndeclared refuses a change that setDeclaredPolicies would undo.
func (s *backupAPI) checkUndeclared(namespace string) error {
	same := func(p *metapb.SetBackupPolicyRequest) bool { return p.GetNamespace() == namespace }
	if !slices.ContainsFunc(s.config.BackupPolicies(), same) {
		return nil
	}
	return fmt.Errorf("%w: %s is declared in the file of the servers' --backup-policies, which is the chart's value backups.policies: change or remove it there",
		block.ErrPrecondition, (&metapb.BackupPolicy{Namespace: namespace}).Text())
}

// setDeclaredPolicies creates or corrects the policies of this server's file. It deletes none,
// because a server may lack the file, or have an older one.
func (s *backupAPI) setDeclaredPolicies(ctx context.Context) (failed error) {
	if s.store.view().Cluster() == nil {
		return nil
	}
	for _, in := range s.config.BackupPolicies() {
		_, err := s.store.propose(ctx, &metapb.Command{Kind: &metapb.Command_SetBackupPolicy{SetBackupPolicy: in}}) // writes no entry without a change
		failed = errors.Join(failed, err)
	}
	return failed
}
