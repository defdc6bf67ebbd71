package storagenode

import (
	"context"
	"time"

	"github.com/gabion-storage/gabion/raft/metapb"
)

// announceTimeout limits how long an unreachable leader delays a shutdown.
const announceTimeout = 500 * time.Millisecond

// announceStop tells the leader that this server stops on request, so that its return does not
// count towards flapping.
func (s *Server) announceStop(ctx context.Context) error {
	select {
	case <-s.stopping:
	default:
		return nil // it has failed
	}
	if !s.control.knowsLeader() {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, announceTimeout)
	defer cancel()
	if _, err := s.control.client.ReportDisks(ctx, &metapb.ReportDisksRequest{Node: s.Node, Process: s.process.String(), Stopped: true}); err != nil {
		s.log.Debug("stop not announced", "err", err)
	}
	return nil
}
