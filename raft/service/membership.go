package service

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/consensus"
	"github.com/gabion-storage/gabion/raft/internal/diagnosis"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// raftServers presents the registered servers as a consensus.Application.
type raftServers struct{ *Service }

// Servers implements consensus.Application.
func (f raftServers) Servers() (list []consensus.Server) {
	v := f.machine.View()
	leaving := leavingNodes(v)
	for _, n := range v.Nodes() {
		if query.AwaitsServer(n) { // it counts towards the number of voters, but must not become a member
			list = append(list, consensus.Server{Name: n.GetName(), Rack: n.GetRack()})
			continue
		}
		list = append(list, consensus.Server{
			Name: n.GetName(), Rack: n.GetRack(), Address: n.GetRaftAddress(), Alive: f.nodes.HeardRecently(n.GetName()), Leaving: leaving[n.GetName()],
		})
	}
	return list
}

// Progress implements consensus.Application.
func (f raftServers) Progress(ctx context.Context, name string) (consensus.Progress, error) {
	n := f.machine.View().Node(name)
	if n.GetMetadataAddress() == "" {
		return consensus.Progress{}, fmt.Errorf("%w: node %q has no metadata address", block.ErrUnavailable, name)
	}
	r, err := f.forward.peer(n).GetProgress(ctx, &metapb.GetProgressRequest{Node: name})
	if err != nil {
		return consensus.Progress{}, metapb.FromStatus(err)
	}
	return consensus.Progress{
		LastContact: time.Duration(r.GetLastContact()), LastTerm: r.GetLastTerm(), LastIndex: r.GetLastIndex(),
		Problem: diagnosis.Clip(r.GetDataProblem()), Warning: diagnosis.Clip(r.GetDataWarning()),
	}, nil
}

// GetProgress implements the API.
func (s *Service) GetProgress(_ context.Context, in *metapb.GetProgressRequest) (*metapb.GetProgressResponse, error) {
	if err := s.checkOwnName(in.GetNode()); err != nil {
		return nil, err
	}
	p := s.consensus.Progress()
	return &metapb.GetProgressResponse{
		LastContact: int64(p.LastContact), LastTerm: p.LastTerm, LastIndex: p.LastIndex, Process: s.config.Process,
		DataProblem: strings.ToValidUTF8(p.Problem, ""), DataWarning: strings.ToValidUTF8(p.Warning, ""),
	}, nil
}

// checkOwnName refuses a call that was meant for another node's server.
func (s *Service) checkOwnName(node string) error {
	if node != s.consensus.Name() {
		return fmt.Errorf("%w: this is the server of node %q, not of %.300q", block.ErrNotFound, s.consensus.Name(), node)
	}
	return nil
}

// Locate implements the API.
func (s *Service) Locate(ctx context.Context, in *metapb.LocateRequest) (*metapb.LocateResponse, error) {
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
func (s *Service) mayLocate(ctx context.Context, in *metapb.LocateRequest) error {
	n := s.machine.View().Node(in.GetNode())
	if in.GetDirectory() != "" && s.consensus.Replayed() {
		if err := metadata.CheckDirectory(n, in.GetDirectory()); err != nil {
			return err
		}
	}
	if s.leads() {
		return s.prober.CheckClone(ctx, n, in.GetProcess())
	}
	leader, address := s.remoteLeader(ctx)
	if address == "" || leader == in.GetNode() {
		return nil
	}
	_, err := s.forwardTo(ctx, leader, address, metapb.Metadata_Locate_FullMethodName, in)
	if err = metapb.FromStatus(err); errors.Is(err, block.ErrInUse) {
		return err
	}
	if err != nil {
		s.log.Debug("cannot forward a server's address to the leader", "node", in.GetNode(), "leader", leader, "err", err)
	}
	return nil
}

// roles returns each member's acknowledged Raft role, by name.
func (s *Service) roles() map[string]metapb.Node_Role {
	voters, learners := s.consensus.AcknowledgedMembers()
	roles := map[string]metapb.Node_Role{}
	for _, name := range learners {
		roles[name] = metapb.Node_LEARNER
	}
	for _, name := range voters {
		roles[name] = metapb.Node_VOTER
	}
	if leader, _ := s.consensus.Leader(); leader != "" {
		roles[leader] = metapb.Node_LEADER
	}
	return roles
}

// quorum describes the registered servers, and the removed ones that still vote because autopilot
// demotes one at a time. A server is Healthy if it is up, and Alive if it can also append.
func (s *Service) quorum(v *metadata.View) diagnosis.Quorum {
	q := diagnosis.Quorum{Standings: map[string]consensus.Standing{}}
	roles, leaving := s.roles(), leavingNodes(v)
	q.Voting, _ = s.consensus.Members()
	for _, n := range s.nodes.ShownNodes(v) {
		role, standing := roles[n.GetName()], s.consensus.Standing(n.GetName())
		q.Standings[n.GetName()] = standing
		up := n.GetUp() || role == metapb.Node_LEADER
		q.Electors = append(q.Electors, consensus.Elector{
			Name: n.GetName(), Rack: n.GetRack(), Healthy: up, Alive: up && standing.Sound(), Leaving: leaving[n.GetName()],
			Voter: role == metapb.Node_VOTER || role == metapb.Node_LEADER, Leader: role == metapb.Node_LEADER,
		})
	}
	for _, name := range slices.Sorted(maps.Keys(roles)) {
		if v.Node(name) == nil && roles[name] == metapb.Node_VOTER {
			q.Electors = append(q.Electors, consensus.Elector{Name: name, Voter: true})
		}
	}
	return q
}

// RemoveNode implements the API. After the node is removed from the state, autopilot removes its
// server from the Raft configuration.
func (s *Service) RemoveNode(ctx context.Context, in *metapb.RemoveNodeRequest) (*metapb.RemoveNodeResponse, error) {
	if err := metadata.ValidateNodeName(in.GetName()); err != nil {
		return nil, err
	}
	v, err := s.cluster(ctx)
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
			block.ErrPrecondition, in.GetName(), s.config.Clock().Sub(at).Round(time.Second), s.config.DownAfter)
	}
	disks, _ := toDrain(v, &metapb.DrainRequest{Node: in.GetName()}) // none for an unknown node
	if err := checkHasSpare(v, in.GetName(), disks); err != nil {
		return nil, err
	}
	err = s.proposeRemoval(ctx, &metapb.Command{Kind: &metapb.Command_RemoveNode{RemoveNode: &metapb.RemoveNode{Name: in.GetName()}}}, disks...)
	if err != nil {
		return nil, err
	}
	s.nodes.Forget(in.GetName())
	s.security.AwaitAdoption(ctx, s.machine.View())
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
func (s *Service) ListNodes(ctx context.Context, _ *metapb.ListNodesRequest) (*metapb.ListNodesResponse, error) {
	v, err := s.cluster(ctx)
	if err != nil {
		return nil, err
	}
	list := s.nodes.ShownNodes(v)
	roles, outOfSync := s.roles(), query.OutOfSync(v)
	for _, n := range list {
		n.Role, n.Outdated = roles[n.GetName()], outOfSync[n.GetName()]
		n.MaintenanceUntil = max(n.MaintenanceUntil, v.Settings().GetMaintenanceUntil())
	}
	return &metapb.ListNodesResponse{Nodes: list, Standings: s.observe(v).Standings(s.quorum(v))}, nil
}

// Cordon implements the API.
func (s *Service) Cordon(ctx context.Context, in *metapb.CordonRequest) (*metapb.Node, error) {
	_, n, err := s.readNode(ctx, in.GetNode())
	if err != nil {
		return nil, err
	}
	c := &metapb.CordonNode{Name: n.GetName(), Cordoned: !in.GetUndo()}
	if _, err := s.propose(ctx, &metapb.Command{Kind: &metapb.Command_CordonNode{CordonNode: c}}); err != nil {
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
