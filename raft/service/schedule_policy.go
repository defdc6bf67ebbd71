package service

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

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
