package schedule

import (
	"context"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/raft/client/remote"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/backup/jobs"
)

// ClusterTransfers implements Transfers with the jobs of the cluster's servers.
type ClusterTransfers struct {
	*jobs.Connection
	server *jobs.Server
}

// DialTransfers returns Transfers that work until term ends. The caller closes them.
func DialTransfers(term context.Context, s *jobs.Server) (*ClusterTransfers, error) {
	c, err := s.Connect(term)
	return &ClusterTransfers{c, s}, err
}

// BackUp implements Transfers.
func (t *ClusterTransfers) BackUp(ctx context.Context, to jobs.Target, snapshot *metapb.Volume, label string, progress func()) (backup.Backup, error) {
	job := &metapb.BackupJob{Kind: &metapb.BackupJob_Scheduled_{Scheduled: &metapb.BackupJob_Scheduled{SnapshotId: snapshot.GetId(), Label: label}}}
	var result remote.Result
	err := t.server.Dispatch(ctx, to, job, func(u *metapb.BackupJobUpdate) error {
		progress()
		return result.Add(u)
	})
	return result.Backup(err)
}

// Apply implements Transfers.
func (t *ClusterTransfers) Apply(ctx context.Context, from jobs.Target, volume *metapb.Volume, backupID string, progress func()) error {
	job := &metapb.BackupJob{Kind: &metapb.BackupJob_Fill_{Fill: &metapb.BackupJob_Fill{VolumeId: volume.GetId(), BackupId: backupID}}}
	return t.server.Dispatch(ctx, from, job, onUpdate(progress))
}

func onUpdate(do func()) jobs.Send {
	return func(*metapb.BackupJobUpdate) error { do(); return nil }
}

// Detach implements Transfers.
func (t *ClusterTransfers) Detach(ctx context.Context, a *metapb.Attachment) error {
	_, err := t.API.Detach(ctx, &metapb.DetachRequest{Volume: &metapb.VolumeRef{Id: a.GetVolumeId()}, Node: a.GetNode(), AttachmentId: a.GetId()})
	return err
}
