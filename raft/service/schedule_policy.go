package service

import (
	"context"

	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// SetBackupPolicy implements the API.
func (s *Service) SetBackupPolicy(ctx context.Context, in *metapb.SetBackupPolicyRequest) (*metapb.BackupPolicy, error) {
	if err := s.checkSchedules(in.GetChanges()); err != nil {
		return nil, err
	}
	if _, err := s.upgradedCluster(ctx, metadata.LevelReplacement, "a backup policy"); err != nil {
		return nil, err
	}
	r, err := s.propose(ctx, &metapb.Command{Kind: &metapb.Command_SetBackupPolicy{SetBackupPolicy: in}})
	if err != nil {
		return nil, err
	}
	return value[*metapb.BackupPolicy](r)
}

// DeleteBackupPolicy implements the API. Deleting a policy that does not exist succeeds.
func (s *Service) DeleteBackupPolicy(ctx context.Context, in *metapb.DeleteBackupPolicyRequest) (*metapb.DeleteBackupPolicyResponse, error) {
	if _, err := s.upgradedCluster(ctx, metadata.LevelReplacement, "a backup policy"); err != nil {
		return nil, err
	}
	_, err := s.propose(ctx, &metapb.Command{Kind: &metapb.Command_DeleteBackupPolicy{DeleteBackupPolicy: in}})
	return &metapb.DeleteBackupPolicyResponse{}, err
}

// ListBackupPolicies implements the API.
func (s *Service) ListBackupPolicies(ctx context.Context, _ *metapb.ListBackupPoliciesRequest) (*metapb.ListBackupPoliciesResponse, error) {
	v, err := s.cluster(ctx)
	if err != nil {
		return nil, err
	}
	return &metapb.ListBackupPoliciesResponse{Policies: v.BackupPolicies()}, nil
}
