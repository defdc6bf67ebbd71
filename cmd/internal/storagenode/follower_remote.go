package storagenode

import (
	"context"
	"sync"

	"github.com/gabion-storage/gabion/internal/wait"
)

// followLeader passes the leader's events to the volumes while this server's data directory has a
// problem. Its own state may then stand still, and its primaries would miss detaches, resizes and
// snapshots. Events are only hints, so receiving one twice does no harm.
func (s *Server) followLeader(ctx context.Context) {
	for ; ctx.Err() == nil; wait.Sleep(ctx, heartbeatInterval/4) {
		if address := s.eventSource(); address != "" {
			s.followAt(ctx, address)
		}
	}
}

// eventSource returns the leader's metadata address if this server needs its events, or else "".
func (s *Server) eventSource() string {
	leader, _ := s.consensus.Leader()
	if leader == s.Node || s.consensus.Standing(s.Node).Problem == "" {
		return ""
	}
	return s.machine.View().Node(leader).GetMetadataAddress()
}

// followAt follows a server's events for as long as it is the eventSource.
func (s *Server) followAt(ctx context.Context, address string) {
	c, err := s.dial(address)
	if err != nil {
		s.log.Debug("cannot follow the leader's events", "address", address, "err", err)
		return
	}
	defer c.Close()
	ctx, cancel := context.WithCancel(ctx)
	remote := *s.follower
	remote.client = c
	var running sync.WaitGroup
	running.Go(func() { remote.run(ctx) })
	for ctx.Err() == nil && s.eventSource() == address {
		wait.Sleep(ctx, heartbeatInterval/4)
	}
	cancel()
	running.Wait()
}
