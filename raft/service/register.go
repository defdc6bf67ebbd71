package service

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/internal/liveness"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
)

// RegisterNode implements the API. It returns once the node is also in the Raft configuration.
func (s *nodeAPI) RegisterNode(ctx context.Context, in *metapb.RegisterNodeRequest) (*metapb.RegisterNodeResponse, error) {
	v, err := s.store.cluster(ctx)
	if err != nil {
		return nil, err
	}
	name := in.GetNode().GetName()
	if has, says := v.Cluster().GetClusterId(), in.GetClusterId(); says != "" && has != says {
		return nil, fmt.Errorf("%w: the server of node %q, or one of its disks, belongs to cluster %s, but this is cluster %s: "+
			"start it with --join of its own cluster, or with an empty --data and empty disks", block.ErrPrecondition, name, says, has)
	}
	if err := s.mayRegister(ctx, v, in.GetNode()); err != nil {
		return nil, err
	}
	if err := s.prepareJoin(ctx, in); err != nil {
		return nil, err
	}
	if err := s.register(ctx, in); err != nil {
		return nil, err
	}
	s.nodes.Heard(s.store.view(), name, in.GetDisks())
	if address := in.GetNode().GetRaftAddress(); address != "" {
		if err := s.consensus.Admit(ctx, name, address); err != nil {
			return nil, fmt.Errorf("node %q is registered, but not a member of the metadata service yet: %w", name, err)
		}
	}
	return &metapb.RegisterNodeResponse{ClusterId: v.Cluster().GetClusterId(), ExtentSize: v.Cluster().GetExtentSize()}, nil
}

// mayRegister refuses a clone of a running server, a binary too old for the log, and a name or Raft
// address that still belongs to another server.
func (s *nodeAPI) mayRegister(ctx context.Context, v *metadata.View, n *metapb.Node) error {
	if old := v.Node(n.GetName()); old.GetDirectory() == n.GetDirectory() { // the state machine refuses a different directory
		if err := s.prober.CheckClone(ctx, old, n.GetProcess()); err != nil {
			return err
		}
	}
	if err := checkLevel(v, n); err != nil {
		return err
	}
	if voters, _ := s.consensus.Members(); v.Node(n.GetName()) == nil && n.GetName() != s.consensus.Name() && slices.Contains(voters, n.GetName()) {
		return fmt.Errorf("%w: the removed server named %q is still a Raft voter: try again in a few seconds; if this lasts, start or remove the servers that are down", block.ErrUnavailable, n.GetName())
	}
	for _, other := range v.Nodes() {
		if a := n.GetRaftAddress(); a != "" && a == other.GetRaftAddress() && other.GetName() != n.GetName() && s.keepsAddress(ctx, other) {
			return fmt.Errorf("%w: the Raft address %s of node %q is in use by node %q: choose another address or --raft-port or, "+
				"if that node's server has stopped, try again when it has been silent for %v",
				block.ErrInUse, a, n.GetName(), other.GetName(), s.config.DownAfter)
		}
	}
	return nil
}

// checkLevel refuses a binary that could not apply the log. A known node may return with the
// previous release, which undoes an upgrade until the first command of a newer level.
func checkLevel(v *metadata.View, n *metapb.Node) error {
	needed := max(metadata.OldestLevel, v.StoredLevel())
	if old := v.Node(n.GetName()); old == nil || query.AwaitsServer(old) {
		needed = v.Level()
	}
	if n.GetFeatureLevel() < needed {
		return fmt.Errorf("%w: node %q has feature level %d, but the cluster is at %d: start a newer binary on it",
			block.ErrFormat, n.GetName(), n.GetFeatureLevel(), v.Level())
	}
	return nil
}

// keepsAddress reports whether a node's server is still at its registered address; restarted pods
// may swap addresses. An answer from another node proves that it has moved.
func (s *nodeAPI) keepsAddress(ctx context.Context, n *metapb.Node) bool {
	if n.GetName() == s.consensus.Name() {
		return n.GetRaftAddress() == s.consensus.Address()
	}
	ctx, cancel := context.WithTimeout(ctx, liveness.ProbeTimeout)
	defer cancel()
	err := s.prober.Probe(ctx, n)
	return err == nil || !isNotFound(err) && s.nodes.HeardRecently(n.GetName())
}

// register commits a registration if it changes anything.
func (s *nodeAPI) register(ctx context.Context, in *metapb.RegisterNodeRequest) error {
	v, node := s.store.view(), proto.CloneOf(in.GetNode())
	if old := v.Node(node.GetName()); in.GetJoining() && old != nil && old.GetDirectory() == node.GetDirectory() {
		return nil // a repeated join would drop the node's disks
	}
	in.Disks = reportedDisks(v, node.GetName(), in)
	node.Up, node.SeenAt, node.Role, node.Cordoned = false, 0, metapb.Node_ROLE_UNSPECIFIED, false
	put := &metapb.PutNode{Node: node, Disks: in.GetDisks(), MovedDisks: s.movedDisks(v, node.GetName(), in.GetDisks())}
	if sameNode(v, put) {
		return nil
	}
	_, err := s.store.propose(ctx, &metapb.Command{Kind: &metapb.Command_PutNode{PutNode: put}})
	return err
}

// diskReport is a registration or a heartbeat.
type diskReport interface {
	GetDisks() []*metapb.Disk
	GetMaxFileSizes() map[string]int64
	GetTraits() map[string]*metapb.DiskTraits
	GetLocations() map[string]*metapb.DiskLocation
}

// reportedDisks returns the disks of a report, with their traits, locations and file size limits. A
// failed disk reports none of them and keeps its last ones. Disks that the node has yet to release
// are left out: removed ones, and failed ones that have moved to another node.
func reportedDisks(v *metadata.View, node string, in diskReport) (disks []*metapb.Disk) {
	for _, d := range in.GetDisks() {
		old := query.Disk(v, d.GetId())
		if old.GetRemoved() || d.GetState() == metapb.Disk_FAILED && cmp.Or(old.GetNode(), node) != node {
			continue
		}
		d.AssignedType, d.Removed, d.Swapping = "", false, false
		d.Errors, d.Corruption, d.Impairment = nil, nil, metapb.Disk_IMPAIRMENT_UNSPECIFIED
		t := cmp.Or(in.GetTraits()[d.GetId()], &metapb.DiskTraits{Type: old.GetReportedType(), FileSystem: old.GetFileSystem()})
		d.ReportedType, d.FileSystem = t.GetType(), t.GetFileSystem()
		d.Location = cmp.Or(in.GetLocations()[d.GetId()], old.GetLocation())
		d.MaxFileSize = cmp.Or(in.GetMaxFileSizes()[d.GetId()], old.GetMaxFileSize())
		disks = append(disks, d)
	}
	return disks
}

// movedDisks returns the disks that may change nodes because their previous node is down.
func (s *nodeAPI) movedDisks(v *metadata.View, node string, disks []*metapb.Disk) []string {
	var ids []string
	for _, d := range disks {
		if old := query.Disk(v, d.GetId()).GetNode(); old != "" && old != node && !s.nodes.HeardRecently(old) {
			ids = append(ids, d.GetId())
		}
	}
	return ids
}

// sameNode reports whether a registration contains no significant change.
func sameNode(v *metadata.View, put *metapb.PutNode) bool {
	node := put.GetNode()
	if v.Node(node.GetName()).GetReadmission().GetStage() != metapb.Readmission_STAGE_UNSPECIFIED {
		return false
	}
	old, node := v.Node(node.GetName()), proto.CloneOf(node)
	node.Readmission, node.MaintenanceUntil = old.GetReadmission(), old.GetMaintenanceUntil()
	if node.Cordoned, node.Departure = old.GetCordoned(), old.GetDeparture(); !proto.Equal(old, node) {
		return false
	}
	known := 0
	for _, d := range v.Disks() {
		if d.GetNode() == node.GetName() {
			known++
		}
	}
	return known == len(put.GetDisks()) && sameDisks(v, node.GetName(), put.GetDisks())
}

// sameDisks reports whether the disks are unchanged, ignoring changes in free space below 1% of
// capacity that do not cross the high-water mark.
func sameDisks(v *metadata.View, node string, disks []*metapb.Disk) bool {
	for _, d := range disks {
		old := query.Disk(v, d.GetId())
		if old == nil {
			return false
		}
		next := proto.CloneOf(d)
		next.Node = node
		metadata.KeepUnreported(old, next) // the return of a lost disk is a change
		moved := next.GetAvailable() - old.GetAvailable()
		if max(moved, -moved) < old.GetCapacity()/100 && placement.AboveHighWater(old) == placement.AboveHighWater(next) {
			next.Available = old.GetAvailable()
		}
		if !proto.Equal(old, next) {
			return false
		}
	}
	return true
}

// viewForHeartbeat is like cluster, but does not confirm the leadership, which would cost Raft
// messages for every heartbeat. A deposed leader may thus accept heartbeats until it notices. That
// is harmless: each repeats the node's whole state, and usage reports carry a version.
func (s *nodeAPI) viewForHeartbeat(ctx context.Context) (*metadata.View, error) {
	if _, leads := s.store.beginTerm(); leads {
		if v := s.store.view(); v.Cluster() != nil {
			return v, nil
		}
	}
	return s.store.cluster(ctx)
}

// ReportDisks implements the API; it is a node's heartbeat, too.
func (s *nodeAPI) ReportDisks(ctx context.Context, in *metapb.ReportDisksRequest) (*metapb.ReportDisksResponse, error) {
	v, err := s.viewForHeartbeat(ctx)
	if err != nil {
		return nil, err
	}
	node := v.Node(in.GetNode())
	if node == nil {
		return nil, fmt.Errorf("%w: node %.300q is not registered", block.ErrNotFound, in.GetNode())
	}
	if p := in.GetProcess(); p != "" && p != node.GetProcess() || query.AwaitsServer(node) {
		return nil, fmt.Errorf("%w: server process %.300q of node %q is not the registered one", block.ErrNotFound, p, in.GetNode())
	}
	if in.GetStopped() {
		s.nodes.Stopped(node.GetName())
		return &metapb.ReportDisksResponse{}, nil
	}
	in.Disks = reportedDisks(v, node.GetName(), in)
	stored := slices.DeleteFunc(slices.Clone(in.GetDisks()), func(d *metapb.Disk) bool { return s.nodes.StaysLost(v, in, d) })
	if !sameDisks(v, in.GetNode(), stored) {
		s.nodes.Heard(v, in.GetNode(), nil) // the node is up even if the command never ends
		put := &metapb.PutDisks{Node: in.GetNode(), Disks: stored}
		// A leader that cannot commit must still show what the node reports.
		_, err = s.store.propose(ctx, &metapb.Command{Kind: &metapb.Command_PutDisks{PutDisks: put}})
		if err != nil && !errors.Is(err, block.ErrUnavailable) && !errors.Is(err, block.ErrUnknown) && !errors.Is(err, block.ErrNoSpace) {
			return nil, err
		}
	}
	v = s.store.view()
	for _, d := range in.GetDisks() {
		d.Errors, d.Impairment = in.GetErrors()[d.GetId()], liveness.ReportedImpairment(in, d.GetId())
	}
	s.nodes.Heard(v, in.GetNode(), in.GetDisks())
	s.leader.Corruption.Record(ctx, v, node, in.GetDisks())
	suspects := s.nodes.Report(v, in)
	s.leader.Serving.Report(node, in)
	s.leader.Traffic.Record(in.GetNode(), in.GetTraffic(), s.clock())
	s.leader.Pacer.Report(v, in, s.clock())
	if err != nil {
		return nil, err
	}
	s.leader.LogRetry("cannot change the default number of replicas; will retry", s.updateDefaultReplicas(ctx, v, in.GetSettings().GetDefaultReplicas()))
	return &metapb.ReportDisksResponse{UsageVersion: s.nodes.Usage.Apply(v, in), ProbeNodes: suspects}, nil
}

// updateDefaultReplicas stores the --default-replicas of a heartbeat, if all servers are up and
// none has another value.
func (s *nodeAPI) updateDefaultReplicas(ctx context.Context, v *metadata.View, replicas uint32) error {
	if replicas == 0 || replicas == v.Cluster().GetDefaultReplicas() || s.nodes.AgreedReplicas(v) != replicas {
		return nil
	}
	c := &metapb.SetDefaultReplicas{Replicas: replicas}
	_, err := s.store.propose(ctx, &metapb.Command{Kind: &metapb.Command_SetDefaultReplicas{SetDefaultReplicas: c}})
	return err
}

// updateOvercommit stores the leader's ratio, because the state machine enforces it.
func (s *nodeAPI) updateOvercommit(ctx context.Context, ratio uint32) error {
	v := s.store.view()
	if v.Cluster() == nil || v.Cluster().GetOvercommit() == ratio {
		return nil
	}
	_, err := s.store.propose(ctx, &metapb.Command{Kind: &metapb.Command_SetOvercommit{SetOvercommit: &metapb.SetOvercommit{Ratio: ratio}}})
	if err == nil {
		s.log.Info("changed the overcommit ratio to this server's --overcommit-limit", "from", v.Cluster().GetOvercommit(), "to", ratio)
	}
	return err
}
