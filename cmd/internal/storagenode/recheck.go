package storagenode

import (
	"context"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/cmd/internal/process"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// recheckRestartedDisks has closed volumes checked whenever one of their disks comes back as
// another incarnation, until ctx ends. An open volume notices that by its connection.
func (s *Server) recheckRestartedDisks(ctx context.Context) {
	seen := map[string]*metapb.Incarnation{}
	for ; ctx.Err() == nil; process.Sleep(ctx, heartbeatInterval) {
		view := s.machine.View()
		for _, d := range view.Disks() {
			if now := d.GetIncarnation(); now != nil && !proto.Equal(seen[d.GetId()], now) {
				seen[d.GetId()] = now
				s.manager.Recheck(view.Granted(s.Node, d.GetId()))
			}
		}
	}
}
