package sim

import (
	"fmt"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
	"github.com/gabion-storage/gabion/raft/service/servicetest"
	"github.com/gabion-storage/gabion/server/primary/core"
	"github.com/gabion-storage/gabion/server/storagenode/adapt"
)

// leader is the unreplicated state of the metadata leader. It lasts for one term.
type leader struct {
	planner  servicetest.Planner
	loops    *servicetest.Leader   // the balancer and the scrub schedule
	reported map[string]diskReport // from the latest heartbeats, by disk id
	attempts map[transfer]int      // to copy to a target, since it last received an extent group
	busy     bool                  // it awaits the outcome of a PlanMoves
}

type diskReport struct {
	available int64
	failing   bool
	used      map[string]int64 // by volume id
}

const (
	planEvery     = time.Second
	stallAttempts = 4 // after which the planner looks for another target
)

// elect starts a term. A PlanMoves of the previous leader may still be applied.
func (c *controlPlane) elect() {
	c.tracef("leader: a term begins")
	l := &leader{reported: map[string]diskReport{}, attempts: map[transfer]int{}}
	l.planner.Usage = func(volume, disk string) (int64, *metapb.ImageUsage) { return l.reported[disk].used[volume], nil }
	l.loops = servicetest.NewLeader(c.state.View, func() time.Time { return time.Unix(0, int64(c.now)) })
	c.leader = l
}

// hear records a server's heartbeat.
func (c *controlPlane) hear(s *server) {
	c.seen[s.node] = c.now
	if s.blind || c.down {
		return
	}
	var disks []*metapb.Disk
	for _, d := range s.host.disks {
		if d.store == nil || d.ended {
			continue
		}
		report := d.report()
		disks = append(disks, report)
		r := diskReport{available: report.Available, used: map[string]int64{}, failing: d.store.Reports()[0].Failure != ""}
		for id := range volumesOf(c.state.View()) {
			r.used[id.String()] = d.allocated(id)
		}
		c.leader.reported[d.id.String()] = r
	}
	c.leader.loops.Heartbeat(s.node, disks, adapt.MissingReplicas(s.statuses()))
}

func (s *server) statuses() (all []core.VolumeStatus) {
	for _, v := range s.volumes {
		if v.core != nil { // it is still opening
			all = append(all, v.core.Status())
		}
	}
	return all
}

// observed returns the nodes and disks as the leader last heard of them.
func (c *controlPlane) observed() (out placement.Cluster) {
	v := c.state.View()
	for _, n := range v.Nodes() {
		n = proto.CloneOf(n)
		n.Up = c.isUp(n.Name)
		out.Nodes = append(out.Nodes, n)
	}
	for _, d := range v.Disks() {
		if r, ok := c.leader.reported[d.Id]; ok && d.State != metapb.Disk_FAILED {
			d = proto.CloneOf(d)
			if d.Available = r.available; r.failing {
				d.Impairment = metapb.Disk_FAILING
			}
		}
		out.Disks = append(out.Disks, d)
	}
	return out
}

// keepPlanning runs the planner periodically.
func (c *controlPlane) keepPlanning() {
	c.plan()
	c.after(planEvery, c.keepPlanning)
}

// plan runs one round of the production planner and proposes its changes.
func (c *controlPlane) plan() {
	l := c.leader
	if c.down || l.busy || c.now < c.manualUntil {
		return
	}
	if c.rebuilds {
		l.planner.Overdue = l.loops.Overdue()
	}
	if changes := l.planner.Plan(c.state.View(), c.observed(), c.now); changes != nil {
		l.busy = true
		for _, m := range changes.Moves {
			c.countOrder(m.Move)
		}
		c.order(changes, func() { l.busy = false })
	}
}

// keepLeading runs the production balancer and scrub schedule every second, until the given time.
func (s *sim) keepLeading(until, scrubInterval time.Duration) {
	if s.now >= until {
		return
	}
	if loops := s.control.leader.loops; !s.control.down {
		for _, cmd := range loops.Scrubs(scrubInterval) {
			s.control.apply("scheduled scrub", cmd)
		}
		handovers, grants := loops.Handovers()
		for _, g := range grants {
			s.control.submit("detour", &metapb.Command{Kind: &metapb.Command_GrantPrimary{GrantPrimary: g}}, func(metadata.Result, error) {})
		}
		for _, in := range handovers {
			s.tracef("leader: volume %.8s goes to %s: %s", in.VolumeId, in.To, in.Why)
			id := volumeID(in.VolumeId)
			s.net.named(s.view().Grant(id).GetNode()).handOverTo(id, in.To)
		}
	}
	s.after(time.Second, func() { s.keepLeading(until, scrubInterval) })
}

// order proposes moves. The command can be late or lost like any other.
func (c *controlPlane) order(p *metapb.PlanMoves, done func()) {
	c.lastOrder = c.now
	c.ordering(c.state.View(), p)
	c.submit("plan", &metapb.Command{Kind: &metapb.Command_PlanMoves{PlanMoves: p}}, func(metadata.Result, error) { done() })
}

// answer runs a call that commits nothing, or fails it.
func (c *controlPlane) answer(kind string, id block.VolumeID, call func(*metadata.View), fail func(error)) {
	if f := c.fate(kind); f != answered {
		c.tracef("cell: %s is %s", kind, f)
		c.after(c.between(time.Millisecond, time.Second), func() { fail(errNoLeader) })
		return
	}
	c.after(c.between(time.Millisecond, 10*time.Millisecond), func() {
		if v := c.state.View(); v.Volume(id) != nil {
			call(v)
		} else {
			fail(block.ErrNotFound)
		}
	})
}

// reportFull answers ReportFull.
func (c *controlPlane) reportFull(id block.VolumeID, a core.ReportFull, done func(core.Remedy, error)) {
	in := &metapb.ReportFullRequest{VolumeId: id.String()}
	if !a.Disk.IsZero() {
		in.DiskId = a.Disk.String()
	}
	for _, r := range a.ExtentGroups {
		in.ExtentGroups = append(in.ExtentGroups, uint32(r))
	}
	c.answer("full", id, func(v *metadata.View) {
		remedy := c.leader.planner.ReportFull(v, c.observed(), c.now, in)
		c.tracef("leader: disk %.8s is full in %v of volume %q: %s", in.DiskId, in.ExtentGroups, v.Volume(id).Name, remedy)
		c.count("remedy: %s", lower(remedy))
		c.plan()
		c.after(c.replyDelay(), func() { done(adapt.Remedy(remedy), nil) })
	}, func(err error) { done(core.RemedyNone, err) })
}

// checkMarkOut is the leader's part of a MarkOut. It sets how many replicas must stay in sync, from the
// heartbeats that it receives, and asks the planner again about a replica that is only full.
func (c *controlPlane) checkMarkOut(v *metadata.View, id block.VolumeID, l *metapb.MarkOut) error {
	switch {
	case l.Full && !c.leader.planner.MayMarkOut(v, c.observed(), c.now, id, l.DiskId):
		return fmt.Errorf("%w: the full replica is needed", block.ErrPrecondition)
	case l.Full:
		l.Least = 2
	case l.Restarted || !c.isUp(v.Disk(diskID(l.DiskId)).GetNode()):
		l.Least = 1
	default:
		l.Least = uint32(placement.MinReplicas(int(v.Volume(id).GetPolicy().GetReplicas())))
	}
	return nil
}

func placing(v *metadata.View, id block.VolumeID) placement.Request {
	return placement.Request{
		Volume: id, Policy: v.Volume(id).Wanted(), ExtentSize: v.Geometry().ExtentSize,
		Replicas: v.ReplicaRecords(id), Generation: v.Grant(id).GetGeneration(),
		Sets: v.ReplicaSets(id), OwnType: v.DiskTypes(id).Own(), Size: v.Volume(id).WantedSize, AllowFull: true,
	}
}

// place answers PlaceRuns.
func (c *controlPlane) place(node string, id block.VolumeID, groups []block.GroupIndex, done func([]core.ExtentGroup, error)) {
	c.answer("place", id, func(v *metadata.View) {
		q := placing(v, id)
		q.ExtentGroups, q.Near = groups, node
		if placed, err := c.chooseDisks(q); err != nil {
			done(nil, err)
		} else {
			done(adapt.ExtentGroups(placed))
		}
	}, func(err error) { done(nil, err) })
}

func (c *controlPlane) chooseDisks(q placement.Request) (placed []*metapb.ExtentGroup, err error) {
	if c.layout != nil {
		for _, r := range q.ExtentGroups {
			placed = append(placed, &metapb.ExtentGroup{Index: uint32(r), Disks: c.layout(r)})
		}
		return placed, nil
	}
	if c.narrow && q.Policy.GetReplicas() == placement.MaxReplicas && c.chance(50) {
		q.Policy = proto.CloneOf(q.Policy)
		q.Policy.Replicas--
	}
	for try := 0; c.scatter && try < 4; try++ {
		some := c.observed()
		some.Disks = slices.DeleteFunc(some.Disks, func(*metapb.Disk) bool { return c.chance(50) })
		if placed, err := some.Place(q); err == nil {
			return placed, nil
		}
	}
	return c.observed().Place(q)
}

// replace answers ReplaceDisk.
func (c *controlPlane) replace(id block.VolumeID, group block.GroupIndex, done func(core.ExtentGroup, error)) {
	c.answer("replace", id, func(v *metadata.View) {
		groups, err := adapt.ExtentGroups([]*metapb.ExtentGroup{c.nextPlacement(v, id, group)})
		if err != nil {
			c.failf("sim: %v", err)
		}
		c.after(c.replyDelay(), func() { done(groups[0], nil) })
	}, func(err error) { done(core.ExtentGroup{}, err) })
}

func (c *controlPlane) nextPlacement(v *metadata.View, id block.VolumeID, group block.GroupIndex) *metapb.ExtentGroup {
	next := v.NextPlacement(id, group)
	if next == nil {
		return v.ExtentGroup(id, group)
	}
	t := transfer{volume: id, to: v.Move(id).ToDisk}
	if c.leader.attempts[t]++; c.leader.attempts[t] >= stallAttempts {
		c.leader.planner.Stall(c.now, id, t.to)
	}
	return next
}

// noteProgress forgets the attempts that led to a committed MoveExtentGroup.
func (l *leader) noteProgress(f *metapb.FencedCommand) {
	for _, disk := range f.GetMoveExtentGroup().GetExtentGroup().GetDisks() {
		delete(l.attempts, transfer{volume: volumeID(f.Fence.VolumeId), to: disk})
	}
}
