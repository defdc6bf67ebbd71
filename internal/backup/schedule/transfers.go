package schedule

import (
	"context"
	"fmt"
	"log/slog"
	"path"
	"slices"

	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/backup/transfer"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/socket"
)

// ClusterTransfers implements Transfers as a client of its own server.
type ClusterTransfers struct {
	client  *client.Client
	cluster transfer.Cluster
}

// Server describes the server that runs the jobs.
type Server struct {
	Node    string
	Address string            // of its metadata API
	TLS     socket.DialPolicy // of that API
	NBD     socket.DialPolicy
	Log     *slog.Logger
}

// DialTransfers returns Transfers that work until term ends. The caller closes them.
//
// They call as admin:backups@NODE, because only that role may both manage volumes and receive an
// attachment's token. No certificate exists for that name: the server vouches for it.
func DialTransfers(term context.Context, s Server) (*ClusterTransfers, error) {
	identity := &metapb.Identity{Role: metapb.Identity_ADMIN, Name: "backups@" + s.Node}
	c, err := client.Dial([]string{s.Address}, client.WithTLS(s.TLS), client.OnBehalfOf(identity), grpc.WithChainUnaryInterceptor(confine(term)))
	if err != nil {
		return nil, err
	}
	return &ClusterTransfers{c, transfer.Cluster{API: c, TLS: s.NBD, Notice: func(text string) { s.Log.Info(text) }}}, nil
}

// confine allows only the calls that transfers need, of which none creates or deletes a volume.
// After the term it allows none, so that a former leader's cleanup cannot detach its successor.
func confine(term context.Context) grpc.UnaryClientInterceptor {
	needed := []string{"GetVolume", "Attach", "Detach", "DiffSnapshots", "UpdateLoad"}
	return func(ctx context.Context, method string, in, out any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker, options ...grpc.CallOption) error {
		switch rpc := path.Base(method); {
		case !slices.Contains(needed, rpc):
			return metapb.ToStatus(fmt.Errorf("%w: the cluster's backups and restores may not call %s", block.ErrPermission, rpc))
		case term.Err() != nil:
			return metapb.ToStatus(fmt.Errorf("%w: this server no longer runs backups and restores", block.ErrPermission))
		}
		return invoke(ctx, method, in, out, conn, options...)
	}
}

// Close closes the connection.
func (t *ClusterTransfers) Close() error { return t.client.Close() }

// BackUp implements Transfers.
func (t *ClusterTransfers) BackUp(ctx context.Context, to *backup.Repository, snapshot *metapb.Volume, progress func()) (backup.Backup, error) {
	return t.cluster.BackUpSnapshot(ctx, to, snapshot.GetId(), transfer.BackupOptions{Schedule: scheduleLabel, Consumer: consumerName, Progress: reportTo(progress)})
}

// Restore implements Transfers.
func (t *ClusterTransfers) Restore(ctx context.Context, from *backup.Repository, volume *metapb.Volume, progress func()) error {
	_, err := t.cluster.Fill(ctx, from, volume.GetLoad().GetBackup(), volume, reportTo(progress))
	return err
}

// FailRestore implements Transfers.
func (t *ClusterTransfers) FailRestore(ctx context.Context, volumeID string, cause error) error {
	return t.cluster.Fail(ctx, volumeID, cause)
}

// Detach implements Transfers.
func (t *ClusterTransfers) Detach(ctx context.Context, a *metapb.Attachment) error {
	_, err := t.client.Detach(ctx, &metapb.DetachRequest{Volume: &metapb.VolumeRef{Id: a.GetVolumeId()}, Node: a.GetNode(), AttachmentId: a.GetId()})
	return err
}

func reportTo(progress func()) backup.ProgressFunc {
	return func(backup.Progress) error {
		progress()
		return nil
	}
}
