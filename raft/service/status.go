package service

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
	"github.com/gabion-storage/gabion/server/block"
)

// statusTimeout bounds GetStatus's linearizable read, since the problem to report may be a lost
// quorum.
const statusTimeout = 2 * time.Second

// GetStatus implements the API. Without a leader it answers from what this
// server knows, and says so.
func (s *Service) GetStatus(ctx context.Context, _ *metapb.GetStatusRequest) (*metapb.GetStatusResponse, error) {
	trial, cancel := context.WithTimeout(ctx, statusTimeout)
	_, err := s.read(trial)
	cancel()
	if err == nil {
		s.awaitReports(ctx)
	}
	v := s.machine.View()
	if err != nil && v.Cluster() == nil { // just started: the client should ask another server
		return nil, err
	}
	leader, _ := s.consensus.Leader()
	voters, _ := s.consensus.Members()
	snapshots, trust := int64(v.Snapshots()), s.newestTrust(v)
	out := &metapb.GetStatusResponse{
		ClusterId: s.consensus.Cluster().String(), ExtentSize: v.Cluster().GetExtentSize(),
		Leader: leader, Term: s.consensus.Term(), AppliedIndex: v.Index(), Voters: voters,
		Volumes: int64(v.VolumeCount()) - snapshots, Snapshots: snapshots, Attachments: int64(v.AttachmentCount()),
		Provisioned: v.Provisioned(), FeatureLevel: v.CommonLevel(), TlsMode: trust.GetMode(), PlainNbd: trust.GetPlainNbd(),
	}
	equipped := nodesWithDisks(v)
	for _, n := range s.shownNodes(v) {
		out.Nodes++
		if n.GetUp() {
			out.NodesUp++
		}
		if !equipped[n.GetName()] {
			out.NodesWithoutDisks++
		}
	}
	disks := s.wantedDisks(v)
	for _, d := range disks {
		out.Disks++
		if d.GetState() == metapb.Disk_ONLINE && !d.Stalled() && s.shownUp(v, d.GetNode()) {
			out.DisksOnline++
		}
	}
	addCapacity(out, disks)
	d := s.diagnose(v, disks)
	switch {
	case err != nil: // only the leader knows which nodes are up
		out.Conditions = append(s.leaderlessConditions(d, err), d.diskConditions(disks)...)
	case v.Cluster() != nil:
		out.Conditions = s.conditions(d, disks)
		endurance, quorum := s.quorumConditions(d)
		out.Endurance, out.Conditions = endurance, append(out.Conditions, quorum...)
		d.traceReplicas()
		d.describeActivity()
	}
	out.Conditions, out.Causes = boundConditions(out.Conditions), d.result()
	return out, nil
}

// wantedDisks returns all disks except those that are orphaned and empty.
func (s *Service) wantedDisks(v *metadata.View) []*metapb.Disk {
	return slices.DeleteFunc(s.nodes.disks(v), func(d *metapb.Disk) bool { return d.GetNode() == "" && !v.Holds(d.GetId()) })
}

// GetCapacity implements the API. A volume of the reported maximum size can be created immediately.
// See raft/placement/DESIGN.md for the formula and the meaning of the rack.
func (s *Service) GetCapacity(ctx context.Context, in *metapb.GetCapacityRequest) (*metapb.GetCapacityResponse, error) {
	v, err := s.cluster(ctx)
	if err != nil {
		return nil, err
	}
	if in.GetPolicy() != nil {
		p := in.GetPolicy().WithDefaults(v.Cluster())
		if err := metadata.ValidatePolicy(p); err != nil {
			return nil, err
		}
		if mayHave(v, p) != nil {
			return &metapb.GetCapacityResponse{}, nil
		}
		return capacity(v, capacityOf(v, p, in.GetRack())), nil
	}
	replicas := cmp.Or(in.GetReplicas(), v.Cluster().GetDefaultReplicas())
	if replicas > placement.MaxReplicas {
		return nil, fmt.Errorf("%w: replicas is %d; it must be 1 to %d, or 0 for the cluster's default", block.ErrInvalid, replicas, placement.MaxReplicas)
	}
	if mayHave(v, &metapb.Policy{Replicas: replicas}) != nil {
		return &metapb.GetCapacityResponse{}, nil
	}
	return capacity(v, v.Capacity(in.GetRack(), int(replicas))), nil
}

// capacityOf is the room for volumes of a policy that a consumer in a rack can reach.
func capacityOf(v *metadata.View, p *metapb.Policy, rack string) placement.Capacity {
	if rack != "" && !v.KnowsRack(rack) {
		return placement.Capacity{}
	}
	if p.GetAccess() != metapb.Policy_SAME_RACK {
		rack = ""
	}
	return v.CapacityFor(p, rack)
}

func capacity(v *metadata.View, c placement.Capacity) *metapb.GetCapacityResponse {
	return &metapb.GetCapacityResponse{Available: c.Available, MaximumVolumeSize: min(c.MaximumVolumeSize, maxMappedSize(v))}
}
