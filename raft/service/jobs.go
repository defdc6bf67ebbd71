package service

import (
	"context"
	"fmt"

	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/internal/access"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// RunBackupJob implements the API. It records a job before it runs, since one may take hours, and
// may have an effect even if it fails.
func (s *Service) RunBackupJob(in *metapb.BackupJob, stream grpc.ServerStreamingServer[metapb.BackupJobUpdate]) error {
	ctx, cancel := context.WithCancel(stream.Context())
	defer cancel()
	defer context.AfterFunc(s.lifetime, cancel)()
	call, err := access.AuthorizeJob(access.CallOf(ctx), in)
	if err != nil {
		return err
	}
	if s.config.RunBackupJob == nil {
		return fmt.Errorf("%w: this server runs no backup jobs", block.ErrUnsupported)
	}
	if call.Recorded {
		s.gate.Audit(call, in, nil)
	}
	return s.config.RunBackupJob(ctx, in, stream.Send)
}
