package service

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/consensus"
	"github.com/gabion-storage/gabion/raft/internal/diagnosis"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// nodeAPI registers nodes, takes their heartbeats, and lets them stop or leave.
type nodeAPI struct {
	*env
	disks *diskAPI
}

// Locate implements the API.
func (s *nodeAPI) Locate(ctx context.Context, in *metapb.LocateRequest) (*metapb.LocateResponse, error) {
	if own := s.consensus.Cluster().String(); in.GetClusterId() != own {
		return nil, fmt.Errorf("%w: this is a server of cluster %s, not of %.300q", block.ErrPrecondition, own, in.GetClusterId())
	}
	if err := s.mayLocate(ctx, in); err != nil {
		return nil, err
	}
	s.consensus.Find(in.GetNode(), in.GetRaftAddress(), true)
	return &metapb.LocateResponse{RaftAddresses: s.consensus.Whereabouts()}, nil
}

// mayLocate refuses an outdated data directory, which would answer for entries that the current one
// acknowledged, and a clone of a running server. Only the leader can detect a clone. A follower
// forwards the call in any case, because the leader may have been elected without the caller and
// needs its address.
func (s *nodeAPI) mayLocate(ctx context.Context, in *metapb.LocateRequest) error {
	n := s.store.view().Node(in.GetNode())
	if in.GetDirectory() != "" && s.consensus.Replayed() {
		if err := metadata.CheckDirectory(n, in.GetDirectory()); err != nil {
			return err
		}
	}
	if s.store.leads() {
		return s.prober.CheckClone(ctx, n, in.GetProcess())
	}
	leader, address := s.peers.remoteLeader(ctx)
	if address == "" || leader == in.GetNode() {
		return nil
	}
	_, err := s.peers.forwardTo(ctx, leader, address, metapb.Metadata_Locate_FullMethodName, in)
	if err = metapb.FromStatus(err); errors.Is(err, block.ErrInUse) {
		return err
	}
	if err != nil {
		s.log.Debug("cannot forward a server's address to the leader", "node", in.GetNode(), "leader", leader, "err", err)
	}
	return nil
}

// RemoveNode implements the API. After the node is removed from the state, autopilot removes its
// server from the Raft configuration.
func (s *nodeAPI) RemoveNode(ctx context.Context, in *metapb.RemoveNodeRequest) (*metapb.RemoveNodeResponse, error) {
	if err := metadata.ValidateNodeName(in.GetName()); err != nil {
		return nil, err
	}
	v, err := s.store.cluster(ctx)
	if err != nil {
		return nil, err
	}
	switch at, recent := s.nodes.LastSeen(in.GetName()); {
	case v.Node(in.GetName()) == nil || !recent:
	case at.IsZero():
		return nil, fmt.Errorf("%w: the leader of the metadata service is new, and does not know yet whether node %q is up: try again in %v",
			block.ErrPrecondition, in.GetName(), s.config.DownAfter)
	default:
		return nil, fmt.Errorf("%w: node %q is up (last heartbeat %v ago): stop its server first; it counts as down after %v without a heartbeat",
			block.ErrPrecondition, in.GetName(), s.clock().Sub(at).Round(time.Second), s.config.DownAfter)
	}
	disks, _ := toDrain(v, &metapb.DrainRequest{Node: in.GetName()}) // none for an unknown node
	if err := checkHasSpare(v, in.GetName(), disks); err != nil {
		return nil, err
	}
	err = s.disks.proposeRemoval(ctx, &metapb.Command{Kind: &metapb.Command_RemoveNode{RemoveNode: &metapb.RemoveNode{Name: in.GetName()}}}, disks...)
	if err != nil {
		return nil, err
	}
	s.nodes.Forget(in.GetName())
	s.security.AwaitAdoption(ctx, s.store.view())
	return &metapb.RemoveNodeResponse{}, nil
}

// leavingNodes returns the nodes that should give up their votes: those whose disks are all
// drained, cordoned ones without disks, and one of two that is about to stop.
func leavingNodes(v *metadata.View) map[string]bool {
	leaving, equipped := map[string]bool{}, map[string]bool{}
	for _, n := range v.Nodes() {
		leaving[n.GetName()] = n.GetCordoned()
	}
	for _, d := range v.Disks() {
		if node := d.GetNode(); node != "" && !d.GetRemoved() {
			leaving[node] = d.GetDrained() && (leaving[node] || !equipped[node])
			equipped[node] = true
		}
	}
	nodes := v.Nodes()
	for _, n := range nodes {
		// With more servers no handover is needed, and one during a readmission would leave one voter.
		if len(nodes) == 2 && n.GetDeparture().GetStage() != metapb.Departure_STAGE_UNSPECIFIED {
			leaving[n.GetName()] = true
		}
	}
	return leaving
}

// ListNodes implements the API.
func (s *nodeAPI) ListNodes(ctx context.Context, _ *metapb.ListNodesRequest) (*metapb.ListNodesResponse, error) {
	v, err := s.store.cluster(ctx)
	if err != nil {
		return nil, err
	}
	list := s.nodes.ShownNodes(v)
	roles, outOfSync := s.observer.roles(), query.OutOfSync(v)
	for _, n := range list {
		n.Role, n.Outdated = roles[n.GetName()], outOfSync[n.GetName()]
		n.MaintenanceUntil = max(n.MaintenanceUntil, v.Settings().GetMaintenanceUntil())
	}
	standings := s.observer.observe(v).Standings(s.observer.quorum(v))
	for node, left := range query.Settling(v, s.store.clock()) {
		standings[node] = cmp.Or(standings[node], &metapb.Standing{})
		standings[node].SettlesIn = int64(left)
	}
	return &metapb.ListNodesResponse{Nodes: list, Standings: standings}, nil
}

// Cordon implements the API.
func (s *nodeAPI) Cordon(ctx context.Context, in *metapb.CordonRequest) (*metapb.Node, error) {
	_, n, err := s.store.readNode(ctx, in.GetNode())
	if err != nil {
		return nil, err
	}
	c := &metapb.CordonNode{Name: n.GetName(), Cordoned: !in.GetUndo()}
	if _, err := s.store.propose(ctx, &metapb.Command{Kind: &metapb.Command_CordonNode{CordonNode: c}}); err != nil {
		return nil, err
	}
	n = s.nodes.WithLiveness([]*metapb.Node{n})[0]
	n.Cordoned = c.GetCordoned()
	return n, nil
}

func findNode(v *metadata.View, name string) (*metapb.Node, error) {
	if n := v.Node(name); n != nil {
		return n, nil
	}
	return nil, fmt.Errorf("%w: there is no node %.80q: see `gabion node list`", block.ErrNotFound, name)
}

// raftServers presents the registered servers as a consensus.Application.
type raftServers struct{ *env }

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
