package storagenode

import (
	"context"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/base/wait"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// recheckRestartedDisks rechecks closed volumes whenever one of their disks returns with a new
// incarnation, until ctx ends. An open volume notices the restart through its connection.
func (s *Server) recheckRestartedDisks(ctx context.Context) {
	seen := map[string]*metapb.Incarnation{}
	for _, d := range s.machine.View().Disks() { // no volume has closed yet, and Granted scans all
		seen[d.GetId()] = d.GetIncarnation()
	}
	for wait.Sleep(ctx, heartbeatInterval) {
		view := s.machine.View()
		for _, d := range view.Disks() {
			if now := d.GetIncarnation(); now != nil && !proto.Equal(seen[d.GetId()], now) {
				seen[d.GetId()] = now
				s.manager.Recheck(view.Granted(s.Node, d.GetId()))
			}
		}
	}
}
