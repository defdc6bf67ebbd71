package service

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/raft/consensus"
	"github.com/gabion-storage/gabion/raft/internal/access"
	"github.com/gabion-storage/gabion/raft/internal/diagnosis"
	"github.com/gabion-storage/gabion/raft/internal/leader"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/internal/space"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// statusAPI reports the cluster's health and traffic.
type statusAPI struct {
	*env
	counts volumeCounts
}

// statusTimeout bounds GetStatus's linearizable read, since the problem to report may be a lost
// quorum.
const statusTimeout = 2 * time.Second

// GetStatus implements the API. Without a leader it answers from what this
// server knows, and says so.
func (s *statusAPI) GetStatus(ctx context.Context, _ *metapb.GetStatusRequest) (*metapb.GetStatusResponse, error) {
	trial, cancel := context.WithTimeout(ctx, statusTimeout)
	_, err := s.store.read(trial)
	cancel()
	if err == nil {
		s.awaitReports(ctx)
	}
	v := s.store.view()
	if err != nil && v.Cluster() == nil { // just started: the client should ask another server
		return nil, err
	}
	var out *metapb.GetStatusResponse
	voters, _ := s.consensus.AcknowledgedMembers()
	if own := s.consensus.Name(); err != nil {
		out = s.observer.observe(v).Status(diagnosis.Quorum{
			Electors:  []consensus.Elector{{Name: own, Voter: slices.Contains(voters, own), Healthy: true}},
			Standings: map[string]consensus.Standing{own: s.consensus.Standing(own)}, Unconfirmed: err,
		})
	} else {
		in := s.observer.observe(v)
		s.observer.addPlan(in)
		s.observer.addInventory(in)
		in.DrainObstacles, in.AwaitedClients = s.leader.Corruption.Obstacles(v), access.AwaitedClients(v.Security(), in.Now)
		in.LateScrubs = s.leader.Scrubs.Late()
		out = in.Status(s.observer.quorum(v))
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
func (s *statusAPI) addDeleted(v *metadata.View, out *metapb.GetStatusResponse) {
	out.DeleteRetention = int64(s.config.deleteRetention(v))
	for vol := range v.Deleted() {
		out.Volumes--
		out.DeletedVolumes++
		for _, m := range v.ReplicaRecords(query.ID(vol.GetId())) {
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

// GetTraffic implements the API.
func (s *statusAPI) GetTraffic(ctx context.Context, in *metapb.GetTrafficRequest) (*metapb.GetTrafficResponse, error) {
	if in.GetMaxVolumes() < 0 {
		return nil, fmt.Errorf("%w: max_volumes is %d: it must not be negative", block.ErrInvalid, in.GetMaxVolumes())
	}
	if _, known := metapb.GetTrafficRequest_Order_name[int32(in.GetOrder())]; !known {
		return nil, fmt.Errorf("%w: this server cannot sort volumes by order %d", block.ErrInvalid, in.GetOrder())
	}
	v, err := s.store.cluster(ctx)
	if err != nil {
		return nil, err
	}
	return s.leader.Traffic.Summary(v, s.nodes, in)
}

// SnapshotObstacles returns a function that says why no snapshot of a volume can be taken now, or
// returns "". It is no RPC, and only the leader knows the answer.
func (s *statusAPI) SnapshotObstacles(v *metadata.View) func(*metapb.Volume) string {
	return s.observer.observe(v).Health().SnapshotObstacle
}

// Restorability returns a function that says whether a volume can be restored. It is no RPC, and only
// the leader knows the answer.
func (s *statusAPI) Restorability() func(*metapb.Volume) *metapb.Restorability {
	return s.observer.observe(s.store.view()).Restorability
}

// awaitReports waits for the first heartbeat of every node that counts as up, and the first survey of
// every target. Until then a new leader knows none of their problems, and a joining server has no disks.
func (s *statusAPI) awaitReports(ctx context.Context) {
	if s.config.Started == nil {
		return
	}
	ctx, cancel := halfOf(ctx, reportTimeout)
	defer cancel()
	for ctx.Err() == nil && s.lifetime.Err() == nil && s.expectsReport(s.store.view()) {
		wait.Sleep(ctx, reportPoll)
	}
}

func (s *statusAPI) expectsReport(v *metadata.View) bool {
	return slices.ContainsFunc(s.config.Surveys(), func(t *metapb.TargetSurvey) bool {
		return t.GetSurveyedAt() == 0 && time.Since(time.Unix(0, t.GetWatchedSince())) < reportTimeout
	}) || slices.ContainsFunc(v.Nodes(), func(n *metapb.Node) bool {
		reported, recently := s.nodes.Reported(n.GetName(), reportTimeout)
		restarted := s.leader.Serving.Health(n).Process != n.GetProcess()
		return (!reported || restarted) && recently && s.nodes.ShownUp(v, n.GetName())
	})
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
func (s *statusAPI) Census() *Census {
	v := s.store.view()
	term, leads := s.store.beginTerm()
	if !leads || v.Cluster() == nil {
		return nil
	}
	c, in := s.countVolumes(term), s.observer.observe(v)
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
func (s *statusAPI) countVolumes(term uint64) *Census {
	counts := &s.counts
	counts.mu.Lock()
	defer counts.mu.Unlock()
	revision := s.leader.Exporters.Revision() // before the problems that it stands for
	if in := s.observer.observe(s.store.view()); !counts.lull.Lasts(in.Now, term, in.View.Index(), s.nodes.Revision(), revision) {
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

// observer gathers what the leader knows, as the input of a diagnosis.
type observer struct {
	*env
	meter diagnosis.Meter
}

// observe returns the input of a diagnosis, without the leader's work.
func (s *observer) observe(v *metadata.View) *diagnosis.Input {
	c := s.config
	return &diagnosis.Input{
		View: v, Nodes: &s.nodes.Observations, Now: s.clock(), Shares: s.leader.Exporters.Problems(), Surveys: c.Surveys(),
		DownAfter: c.DownAfter, RebuildAfter: c.RebuildAfter, ScrubInterval: c.ScrubInterval, CorruptionLimit: c.CorruptionLimit,
		Space: sync.OnceValue(func() *space.Account { return s.space.Last(v) }),
	}
}

func (s *observer) addPlan(in *diagnosis.Input) {
	in.Plan, _ = s.leader.Mover.CurrentPlan(in.View)
	in.Estimates = s.meter.Estimates()
}

func (s *observer) addInventory(in *diagnosis.Input) {
	if in.View.Epoch() > 0 { // only a recovered cluster has closed volumes
		inv, pending := s.leader.Recovery.Inventory(in.View)
		in.Inventory, in.UnlistedDisks = inv, len(pending)
	}
}

func (s *observer) volumeConditions(v *metadata.View, id block.VolumeID) []*metapb.Condition {
	in := s.observe(v)
	switch vol := v.Volume(id); { // the inventory and the plan cost time
	case vol.GetRecovery() != nil:
		s.addInventory(in)
	case !vol.GetSource().GetPending() && !vol.GetRevert().GetPending():
		s.addPlan(in)
	}
	return in.VolumeConditions(id, func() *metapb.Node {
		next, _ := s.leader.Selector.Successor(v, id, "", func(node string) bool { return s.nodes.ShownUp(v, node) })
		return next
	})
}

func (s *observer) measureProgress() {
	in := s.observe(s.store.view())
	in.Plan = s.leader.Mover.LastPlan()
	s.meter.Sample(in)
}

// roles returns each member's acknowledged Raft role, by name.
func (s *observer) roles() map[string]metapb.Node_Role {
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
func (s *observer) quorum(v *metadata.View) diagnosis.Quorum {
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
