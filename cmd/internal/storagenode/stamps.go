package storagenode

import (
	"context"

	"github.com/gabion-storage/gabion/internal/base/wait"
	"github.com/gabion-storage/gabion/raft/metadata"
)

// enableStamps makes the volumes that stayed open through an upgrade keep stamps, once every server
// supports them. It then waits until ctx ends.
func (s *Server) enableStamps(ctx context.Context) {
	for ; ctx.Err() == nil && !s.machine.View().Stamps(); wait.Sleep(ctx, heartbeatInterval) {
		if s.machine.View().Level() >= metadata.LevelHealth && len(s.manager.Status()) > 0 {
			attempt, cancel := context.WithTimeout(ctx, 10*heartbeatInterval)
			_ = s.metadata().ReportStamps(attempt, nil) // raises the state's level; retried until it has
			cancel()
		}
	}
	for _, v := range s.manager.Status() {
		s.manager.Changed(v.ID)
	}
	<-ctx.Done()
}
