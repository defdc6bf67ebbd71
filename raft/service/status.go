package service

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/consensus"
	"github.com/gabion-storage/gabion/raft/internal/access"
	"github.com/gabion-storage/gabion/raft/internal/diagnosis"
	"github.com/gabion-storage/gabion/raft/internal/leader"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/internal/space"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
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
	var out *metapb.GetStatusResponse
	voters, _ := s.consensus.AcknowledgedMembers()
	if own := s.consensus.Name(); err != nil {
		out = s.observe(v).Status(diagnosis.Quorum{
			Electors:  []consensus.Elector{{Name: own, Voter: slices.Contains(voters, own), Healthy: true}},
			Standings: map[string]consensus.Standing{own: s.consensus.Standing(own)}, Unconfirmed: err,
		})
	} else {
		in := s.observe(v)
		s.addPlan(in)
		s.addInventory(in)
		in.DrainObstacles, in.AwaitedClients = s.corruption.Obstacles(v), access.AwaitedClients(v.Security(), in.Now)
		in.LateScrubs = s.scrubs.Late()
		if s.config.BackupFindings != nil {
			in.BackupFindings = s.config.BackupFindings()
		}
		out = in.Status(s.quorum(v))
		out.Space = s.space.Recent(v).Total().Shown()
	}
	snapshots, trust := int64(v.Snapshots()), s.security.NewestTrust(v)
	out.ClusterId, out.ExtentSize, out.FeatureLevel = s.consensus.Cluster().String(), v.Cluster().GetExtentSize(), v.Level()
	out.DefaultReplicas = v.Cluster().GetDefaultReplicas()
	out.Leader, _ = s.consensus.Leader()
	out.Term, out.AppliedIndex, out.Voters = s.consensus.Term(), v.Index(), voters
	out.Volumes, out.Snapshots = int64(v.VolumeCount())-snapshots, snapshots
	s.addDeleted(v, out)
	out.Attachments, out.Provisioned = int64(v.AttachmentCount()), v.Provisioned()
	out.TlsMode, out.PlainNbd = trust.GetMode(), trust.GetPlainNbd()
	return out, nil
}

// addDeleted reports the deleted volumes in a status, apart from the others.
func (s *Service) addDeleted(v *metadata.View, out *metapb.GetStatusResponse) {
	out.DeleteRetention = int64(s.deleteRetention(v))
	for vol := range v.Deleted() {
		out.Volumes--
		out.DeletedVolumes++
		for _, m := range v.Members(query.ID(vol.GetId())) {
			out.DeletedUsed += s.nodes.Usage.Charged(vol.GetId(), m.GetDiskId())
		}
	}
	out.DeletedUsed = min(out.DeletedUsed, out.Used) // an image counts in full until it is measured
}

// diskSpaces returns the space of the working disks, by id.
func diskSpaces(a *space.Account) map[string]*metapb.Space {
	spaces := map[string]*metapb.Space{}
	for _, d := range a.Disks() {
		if d.GetState() != metapb.Disk_FAILED {
			spaces[d.GetId()] = a.Of(d).Shown()
		}
	}
	return spaces
}

// observe returns the input of a diagnosis, without the leader's work.
func (s *Service) observe(v *metadata.View) *diagnosis.Input {
	c := &s.config
	return &diagnosis.Input{
		View: v, Nodes: &s.nodes.Observations, Now: c.Clock(), Shares: s.exporters.Problems(),
		DownAfter: c.DownAfter, RebuildAfter: c.RebuildAfter, ScrubInterval: c.ScrubInterval, CorruptionLimit: c.CorruptionLimit,
		Space: sync.OnceValue(func() *space.Account { return s.space.Last(v) }),
	}
}

func (s *Service) addPlan(in *diagnosis.Input) {
	in.Plan, _ = s.mover.CurrentPlan(in.View)
	in.Estimates = s.meter.Estimates()
}

func (s *Service) addInventory(in *diagnosis.Input) {
	if in.View.Epoch() > 0 { // only a recovered cluster has closed volumes
		inv, pending := s.recovery.Inventory(in.View)
		in.Inventory, in.UnlistedDisks = inv, len(pending)
	}
}

// Census is the part of the cluster's health that only the leader knows, for its metrics. Unlike
// the reports of primaries, it covers servers that are down and volumes that are closed.
type Census struct {
	Nodes              []*metapb.Node
	Volumes, Snapshots map[metapb.VolumeHealth_State]int
	CorruptingDisks    []*metapb.Disk
	OverdueScrubs      int
	Spaces             map[string]*metapb.Space // by disk id
	Waits              []diagnosis.Wait
}

// Census returns nil unless this server leads. It does not wait for a quorum.
func (s *Service) Census() *Census {
	v := s.machine.View()
	term, leads := s.beginTerm()
	if !leads || v.Cluster() == nil {
		return nil
	}
	c, in := s.countVolumes(term), s.observe(v)
	c.Nodes, c.Spaces, c.Waits = s.nodes.ShownNodes(v), diskSpaces(s.space.Last(v)), in.Waits()
	for _, d := range v.Disks() {
		if in.Corrupting(d) {
			c.CorruptingDisks = append(c.CorruptingDisks, d)
		}
	}
	return c
}

// volumeCounts is the part of the last Census that took a pass over the volumes.
type volumeCounts struct {
	mu   sync.Mutex
	lull leader.Lull
	last Census
}

// countVolumes returns a Census with only the counts of volumes.
func (s *Service) countVolumes(term uint64) *Census {
	counts := &s.counts
	counts.mu.Lock()
	defer counts.mu.Unlock()
	revision := s.exporters.Revision() // before the problems that it stands for
	if in := s.observe(s.machine.View()); !counts.lull.Lasts(in.Now, term, in.View.Index(), s.nodes.Revision(), revision) {
		counts.last = takeCensus(in.Health(), &counts.lull)
	}
	c := counts.last
	c.Volumes, c.Snapshots = maps.Clone(c.Volumes), maps.Clone(c.Snapshots)
	return &c
}

// takeCensus counts the volumes, and ends the lull when time alone may change a count.
func takeCensus(health *diagnosis.Health, lull *leader.Lull) Census {
	c := Census{Volumes: map[metapb.VolumeHealth_State]int{}, Snapshots: map[metapb.VolumeHealth_State]int{}}
	for _, vol := range health.View.Volumes(metadata.Position{}, 0) {
		if vol.GetDeletion() != nil { // deleting a broken volume ends its alerts
			continue
		}
		counts := c.Volumes
		if vol.GetSnapshot() {
			counts = c.Snapshots
		}
		// No alert may fire for a reclaimable snapshot, because the status would not explain it.
		id := query.ID(vol.GetId())
		if state := health.Of(id).GetState(); state == metapb.VolumeHealth_HEALTHY || !health.View.Reclaimable(id) {
			counts[state]++
		}
		if vol.GetSource().GetPending() || vol.GetRevert().GetPending() { // it may get stuck
			lull.End()
		}
	}
	for _, vol := range health.View.Scrubbable() {
		if health.ScrubOverdue(vol) {
			c.OverdueScrubs++
		}
		lull.EndBy(health.ScrubOverdueAt(vol))
	}
	return c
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
		if err := p.Validate(); err != nil {
			return nil, err
		}
		return capacity(v, s.limitToFreeSpace(v, capacityOf(v, p, in.GetRack()), p, in.GetRack())), nil
	}
	replicas := cmp.Or(in.GetReplicas(), v.Cluster().GetDefaultReplicas())
	if replicas > placement.MaxReplicas {
		return nil, fmt.Errorf("%w: replicas is %d; it must be 1 to %d, or 0 for the cluster's default", block.ErrInvalid, replicas, placement.MaxReplicas)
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

// GetTraffic implements the API.
func (s *Service) GetTraffic(ctx context.Context, in *metapb.GetTrafficRequest) (*metapb.GetTrafficResponse, error) {
	if in.GetMaxVolumes() < 0 {
		return nil, fmt.Errorf("%w: max_volumes is %d: it must not be negative", block.ErrInvalid, in.GetMaxVolumes())
	}
	if _, known := metapb.GetTrafficRequest_Order_name[int32(in.GetOrder())]; !known {
		return nil, fmt.Errorf("%w: this server cannot sort volumes by order %d", block.ErrInvalid, in.GetOrder())
	}
	v, err := s.cluster(ctx)
	if err != nil {
		return nil, err
	}
	return s.traffic.Summary(v, s.nodes, in)
}
