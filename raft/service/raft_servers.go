package service

import (
	"context"
	"fmt"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/consensus"
	"github.com/gabion-storage/gabion/raft/internal/diagnosis"
	"github.com/gabion-storage/gabion/raft/internal/liveness"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// raftServers presents the registered servers as a consensus.Application.
type raftServers struct {
	store *store
	peers *peers
	nodes *liveness.Tracker
}

// Servers implements consensus.Application.
func (s *raftServers) Servers() (list []consensus.Server) {
	v := s.store.view()
	leaving := leavingNodes(v)
	for _, n := range v.Nodes() {
		if query.AwaitsServer(n) { // it counts towards the number of voters, but must not become a member
			list = append(list, consensus.Server{Name: n.GetName(), Rack: n.GetRack()})
			continue
		}
		list = append(list, consensus.Server{
			Name: n.GetName(), Rack: n.GetRack(), Address: n.GetRaftAddress(), Alive: s.nodes.HeardRecently(n.GetName()),
			// A flapping server is never unhealthy for long enough to lose its vote as a dead one.
			Leaving: leaving[n.GetName()] || s.nodes.Flapping(n.GetName()),
		})
	}
	return list
}

// Progress implements consensus.Application.
func (s *raftServers) Progress(ctx context.Context, name string) (consensus.Progress, error) {
	n := s.store.view().Node(name)
	if n.GetMetadataAddress() == "" {
		return consensus.Progress{}, fmt.Errorf("%w: node %q has no metadata address", block.ErrUnavailable, name)
	}
	r, err := s.peers.peer(n).GetProgress(ctx, &metapb.GetProgressRequest{Node: name})
	if err != nil {
		return consensus.Progress{}, metapb.FromStatus(err)
	}
	return consensus.Progress{
		LastContact: time.Duration(r.GetLastContact()), LastTerm: r.GetLastTerm(), LastIndex: r.GetLastIndex(),
		Problem: diagnosis.Clip(r.GetDataProblem()), Warning: diagnosis.Clip(r.GetDataWarning()),
	}, nil
}
