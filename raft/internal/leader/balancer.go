package leader

import (
	"context"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/internal/primaries"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
)

const (
	BalanceEvery      = time.Second // the shortest pause between two rounds
	pausePerSurvey    = 20          // the pause as a multiple of the time spent deciding
	handoversPerRound = 64
	handoversAtOnce   = 4
	handoverLimit     = 15 * time.Second // for one, with its preparation
	handoverPlanLife  = 5 * time.Second  // no handover of an older plan starts

	// stableAfter is how long a server must have been ready, and a volume must have had its primary,
	// before the balancer involves them.
	stableAfter = 10 * time.Second
	// gaveUpTime replaces stableAfter for a server that resigned because it could not serve.
	gaveUpTime = 5 * time.Minute
	// The wait before a volume's next handover doubles with each attempt, until none was needed for
	// twice the longest wait.
	firstHandoverWait, longestHandoverWait = 2 * time.Second, 30 * time.Minute
)

// Balancer hands volumes over to better primaries. See "Balancing primaries" in DESIGN.md. It is
// not safe for concurrent use.
type Balancer struct {
	*Selector
	// Read returns a state that holds everything committed before the call.
	Read func(context.Context) (*metadata.View, error)
	// HandOver sends a request to a volume's primary.
	HandOver func(context.Context, *metapb.Node, *metapb.HandOverRequest) error

	lull    Lull
	term    uint64
	ready   map[string]tenure                  // by node: its server process, while that is up and ready
	volumes map[block.VolumeID]handoverHistory // of attached volumes
}

// tenure says since when this leader has seen the same holder of a role.
type tenure struct {
	holder string
	since  time.Time
}

func (t tenure) observe(holder string, now time.Time) tenure {
	if t.holder == holder && !t.since.IsZero() {
		return t
	}
	return tenure{holder, now}
}

func (t tenure) stable(now time.Time) bool {
	return !t.since.IsZero() && now.Sub(t.since) >= stableAfter
}

type handoverHistory struct {
	primary tenure
	tried   time.Time     // the balancer's last attempt
	wait    time.Duration // from then to the next
}

// Round decides on handovers and carries them out. It returns the pause before the next round.
func (b *Balancer) Round(ctx context.Context, term uint64) time.Duration {
	began := time.Now()
	handovers := b.Decide(b.View(), term)
	pause := min(max(BalanceEvery, pausePerSurvey*time.Since(began)), time.Minute)
	b.CarryOut(ctx, handovers)
	return pause
}

// Decide returns the handovers of one round.
func (b *Balancer) Decide(v *metadata.View, term uint64) []primaries.Handover {
	if term != b.term {
		b.term, b.ready, b.volumes = term, nil, nil
	}
	now := b.Clock()
	if b.lull.Lasts(now, term, v.Index(), b.Nodes.Revision(), b.Serving.Revision(), b.Paths.revision(now)) {
		return nil
	}
	attached := attachedVolumes(v)
	b.Serving.Recount(v, attached)
	b.observe(v, attached, now)
	var plan []primaries.Handover
	var movable []primaries.Volume
	for _, id := range attached {
		h := b.volumes[id]
		if !h.primary.stable(now) || !b.ready[h.primary.holder].stable(now) {
			continue
		}
		if detour, found := b.detour(v, id); found {
			plan = append(plan, detour)
			continue
		}
		if now.Sub(h.tried) < h.wait || !b.mayHandOver(v, id) {
			continue
		}
		vol := primaries.Volume{ID: id}
		for _, c := range b.assess(v, id, b.Serving.Entry(id)) {
			if c.Node == h.primary.holder {
				vol.Primary = c
			} else if b.mayReceive(v, id, c.Node) {
				vol.Others = append(vol.Others, c)
			}
		}
		movable = append(movable, vol)
	}
	plan = append(plan, primaries.Balance(movable, b.Serving.DistanceWeight(), handoversPerRound)...)
	if len(plan) > 0 {
		b.lull.End()
	}
	return plan
}

func attachedVolumes(v *metadata.View) (ids []block.VolumeID) {
	if v.AttachmentCount() == 0 {
		return nil
	}
	for _, vol := range v.Volumes(metadata.Position{}, 0) {
		if id := query.ID(vol.GetId()); len(v.Attachments(id)) > 0 {
			ids = append(ids, id)
		}
	}
	return ids
}

// observe notes which servers are ready and which primary each volume has. The lull ends with
// the first of their waits.
func (b *Balancer) observe(v *metadata.View, attached []block.VolumeID, now time.Time) {
	ready, volumes := map[string]tenure{}, make(map[block.VolumeID]handoverHistory, len(attached))
	for _, n := range v.Nodes() {
		if health := b.Serving.Health(n); b.Nodes.Up(n.GetName()) && !health.Unready {
			ready[n.GetName()] = b.ready[n.GetName()].observe(n.GetProcess(), now)
			b.lull.EndBy(ready[n.GetName()].since.Add(stableAfter))
			b.lull.EndBy(health.GaveUp.Add(gaveUpTime))
		}
	}
	for _, id := range attached {
		h := b.volumes[id]
		h.primary = h.primary.observe(v.Grant(id).GetNode(), now)
		volumes[id] = h
		b.lull.EndBy(h.primary.since.Add(stableAfter))
		b.lull.EndBy(h.tried.Add(h.wait))
	}
	b.ready, b.volumes = ready, volumes
}

// mayHandOver reports whether the balancer may change a volume's primary. A handover would restart
// a snapshot, resync or move, and its final sync would fail on an unreachable in-sync replica.
func (b *Balancer) mayHandOver(v *metadata.View, id block.VolumeID) bool {
	vol, grant, replicas := v.Volume(id), v.Grant(id), v.Replicas(id)
	disturbs := func(m *metapb.Replica) bool {
		d := query.Disk(v, m.GetDiskId())
		reachable := b.Nodes.Usable(v, d) && !b.Nodes.PortUnreachable(d.GetNode()) && !b.Nodes.CutOff(grant.GetNode(), d.GetNode())
		if m.GetState() == metapb.Replica_IN {
			return !reachable || b.Serving.Health(v.Node(d.GetNode())).Unready
		}
		return reachable && !placement.AboveHighWater(d) // it is about to resync
	}
	switch {
	case v.Rebalance().GetPaused():
		return false
	case grant.GetPinned() && replicaStatesOf(v, id)[grant.GetNode()] != noReplica:
		return false
	case len(replicas) == 0, slices.ContainsFunc(replicas, disturbs):
		return false
	case len(vol.GetPendingClones()) > 0, v.Move(id) != nil, vol.GetWantedSize() > vol.GetSize():
		return false
	}
	return !slices.ContainsFunc(v.Attachments(id), (*metapb.Attachment).GetRevoking)
}

// detour returns the change of primary that ends a client's wait behind a cut path, if there is one.
// See "Cut paths" in DESIGN.md.
func (b *Balancer) detour(v *metadata.View, id block.VolumeID) (h primaries.Handover, found bool) {
	from := v.Grant(id).GetNode()
	waiter := b.Paths.of(id, b.Clock()).waiterFor(from)
	if waiter == "" {
		return h, false
	}
	ranked := b.assess(v, id, waiter)
	primaries.Rank(ranked, b.Serving.DistanceWeight())
	for _, c := range ranked {
		if c.Node != from && c.Fitness < primaries.Unreached && b.mayReceive(v, id, c.Node) {
			return primaries.Handover{Volume: id, From: primaries.Candidate{Node: from}, To: c, Waiter: waiter}, true
		}
	}
	return h, false
}

// mayReceive reports whether the balancer may hand a volume to a node, if that is fit enough.
func (b *Balancer) mayReceive(v *metadata.View, id block.VolumeID, node string) bool {
	n, ready, now := v.Node(node), b.ready[node], b.Clock()
	health := b.Serving.Health(n)
	return ready.stable(now) && ready.holder == n.GetProcess() &&
		!health.Unready && now.Sub(health.GaveUp) >= gaveUpTime && !mightRefuseDevice(v, id, node)
}

// mightRefuseDevice reports whether a node's replica is buffered while the volume is a kernel
// device of an unknown consumer. That may be the node's own host under another name.
func mightRefuseDevice(v *metadata.View, id block.VolumeID, node string) bool {
	unknown := func(a *metapb.Attachment) bool {
		return a.GetDevice() && v.Node(a.GetNode()) == nil && v.Consumer(a.GetNode()) == nil
	}
	buffered := func(m *metapb.Replica) bool {
		d := query.Disk(v, m.GetDiskId())
		return d.GetNode() == node && d.GetIoMode() == "buffered"
	}
	return slices.ContainsFunc(v.Attachments(id), unknown) && slices.ContainsFunc(v.Replicas(id), buffered)
}

// CarryOut returns when all handovers of a plan have ended or were skipped.
func (b *Balancer) CarryOut(ctx context.Context, plan []primaries.Handover) {
	var running errgroup.Group
	running.SetLimit(handoversAtOnce)
	began := b.Clock()
	for _, handover := range plan {
		h, now := b.volumes[handover.Volume], b.Clock()
		if now.Sub(began) > handoverPlanLife {
			break
		}
		if now.Sub(h.tried) > 2*longestHandoverWait {
			h.wait = 0
		}
		h.tried, h.wait = now, min(max(2*h.wait, firstHandoverWait), longestHandoverWait)
		b.volumes[handover.Volume] = h
		running.Go(func() error { b.request(ctx, handover); return nil })
	}
	_ = running.Wait()
}

// request carries out a planned handover, if that is still allowed.
func (b *Balancer) request(lifetime context.Context, h primaries.Handover) {
	ctx, cancel := context.WithTimeout(lifetime, handoverLimit)
	defer cancel()
	v, err := b.Read(ctx)
	id, from, to := h.Volume, h.From.Node, h.To.Node
	if err != nil || v.Grant(id).GetNode() != from || !b.mayReceive(v, id, to) || !b.answers(ctx, v, to) {
		return
	}
	if h.Waiter != "" { // a failover, because the primary's last sync may need the cut path
		// The primary may have marked the target's replica out since the plan.
		if still, found := b.detour(b.View(), id); found && still.To.Node == to {
			err = b.Grant(ctx, GrantTo(v.Node(to), id, h.Why()))
		}
	} else if b.mayHandOver(v, id) && !v.Node(to).GetCordoned() && b.answers(ctx, v, from) {
		err = b.HandOver(ctx, v.Node(from), &metapb.HandOverRequest{VolumeId: id.String(), To: to, Why: h.Why(), IfSmooth: true})
	}
	if err != nil && lifetime.Err() == nil {
		b.Log.Info("cannot hand a volume over to a better primary; will retry", "volume_id", id, "node", to, "err", err)
	}
}
