package storagenode

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/raft/apiclient"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/primary/core"
)

const (
	handoverTimeout      = 5 * time.Second // for one volume
	parallelHandovers    = 8               // during shutdown
	sessionGrace         = 3 * time.Second // how long a stopping server relays while devices move
	maxNamesInEvent      = 20
	handoverPollInterval = 100 * time.Millisecond
)

// handOverOnRequest hands a volume over at the request of the metadata service.
func (s *Server) handOverOnRequest(ctx context.Context, id block.VolumeID, to string) error {
	if err := s.Readiness(); err != nil {
		return err
	}
	return s.handOver(ctx, id, to, "it was moved there")
}

// handOverIfQuick hands a volume over for the balancer, unless its clients might notice more than a
// short pause.
func (s *Server) handOverIfQuick(ctx context.Context, id block.VolumeID, to, why string) error {
	if err := s.Readiness(); err != nil {
		return err
	}
	wasPinned := s.machine.View().Grant(id).GetPinned()
	if err := s.manager.PrepareHandOver(ctx, id); err != nil {
		return err
	}
	if !wasPinned && s.machine.View().Grant(id).GetPinned() {
		return fmt.Errorf("%w: an operator has pinned the primary of volume %s", block.ErrPrecondition, id)
	}
	// An interrupted handover disconnects clients, so it goes on even if the leader stops waiting.
	return s.handOver(context.WithoutCancel(ctx), id, to, why)
}

// handOver gracefully ends this server's role as a volume's primary. If that fails, the next server
// that a client contacts serves the volume, which may be this one.
func (s *Server) handOver(ctx context.Context, id block.VolumeID, to, why string) error {
	ctx, cancel := context.WithTimeout(ctx, handoverTimeout)
	defer cancel()
	m, err := s.control.client.ReadMap(ctx, &metapb.ReadMapRequest{VolumeId: id.String()})
	if err != nil || m.GetGrant().GetNode() != s.Node {
		return err
	}
	return s.manager.HandOver(ctx, id, func(ctx context.Context, orderly bool) error {
		_, err := s.control.client.Resign(ctx, &metapb.ResignRequest{
			VolumeId: id.String(), Generation: m.GetGrant().GetGeneration(), To: to, Why: why, Orderly: orderly,
		})
		if errors.Is(err, block.ErrStale) { // another node is already the primary
			return nil
		}
		return err
	})
}

// handOverAll hands over every open volume during shutdown, before connections close. Existing
// sessions are relayed until the server exits. If a volume has no in-sync replica elsewhere, it
// waits for a running resync, and otherwise reports the volume in an event.
func (s *Server) handOverAll(ctx context.Context) error {
	if !s.control.knowsLeader() {
		return nil // without a leader, no new primary can be granted
	}
	s.registrar.reportNow() // so that the leader sends no more volumes here
	led, stop := s.control.whileLed(ctx)
	defer stop()
	deadline, _ := ctx.Deadline()
	ctx, cancel := context.WithTimeout(led, time.Until(deadline)*2/3) // leave time for the remaining steps
	defer cancel()
	var all errgroup.Group
	all.SetLimit(parallelHandovers)
	var mu sync.Mutex
	var unserved []string
	handedOver := 0
	for _, v := range s.manager.Status() {
		all.Go(func() error {
			err := s.awaitRemoteReplica(ctx, v.ID)
			if err == nil {
				err = s.handOver(ctx, v.ID, "", fmt.Sprintf("the server of node %q was stopped", s.Node))
			}
			mu.Lock()
			defer mu.Unlock()
			if err == nil {
				handedOver++
				return nil
			}
			log := s.log.Warn
			if v.Sessions == 0 { // no client waits for it
				log = s.log.Info
			}
			log("handover failed; the volume may be unavailable until this server restarts", "volume_id", v.ID, "volume", v.Name, "err", err)
			unserved = append(unserved, text.Quote(v.Name))
			return nil
		})
	}
	_ = all.Wait()
	s.control.reportUnserved(led, unserved)
	if handedOver > 0 { // give devices time to reconnect to their new primaries
		wait.Within(ctx, sessionGrace, handoverPollInterval, func() bool { return s.nbd.Stats().Connections == 0 })
	}
	return nil
}

// awaitRemoteReplica returns nil once another node has an in-sync replica. It waits only while a
// resync is running.
func (s *Server) awaitRemoteReplica(ctx context.Context, id block.VolumeID) error {
	for {
		all := s.manager.Status()
		i := slices.IndexFunc(all, func(v core.VolumeStatus) bool { return v.ID == id })
		if i < 0 {
			return nil // it is not served here any more
		}
		remote := s.remoteReplicas(all[i])
		has := func(state core.ReportedState) bool {
			return slices.ContainsFunc(remote, func(m core.ReplicaStatus) bool { return m.State == state })
		}
		switch {
		case has(core.StateIn), len(all[i].Replicas) == 0:
			return nil
		case !has(core.StateResyncing):
			return fmt.Errorf("%w: no other server has an in-sync replica", block.ErrPrecondition)
		}
		if wait.Sleep(ctx, handoverPollInterval); ctx.Err() != nil {
			return fmt.Errorf("%w: no other replica finished its resync in time", block.ErrUnavailable)
		}
	}
}

// reportUnserved records an event that names the volumes that could not be handed over.
func (p *controlPlane) reportUnserved(ctx context.Context, names []string) {
	if len(names) == 0 {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, handoverTimeout)
	defer cancel()
	slices.Sort(names)
	list := text.FirstFew(names, maxNamesInEvent)
	_, err := p.client.ReportEvent(ctx, &metapb.ReportEventRequest{Event: &metapb.Event{Type: "VolumesWait", Node: p.Node, Message: metapb.TruncateText(fmt.Sprintf(
		"the server of node %q is stopping and has the only in-sync replica of these volumes, which are unavailable until it restarts: %s", p.Node, list))}})
	if err != nil {
		p.log.Debug("event not reported", "event", "VolumesWait", "err", err)
	}
}

const (
	resignCheckInterval = 250 * time.Millisecond
	// How long a volume must be unservable before this server resigns.
	isolationTimeout = time.Second
	// Disks that stall or slow down together get their verdicts this far apart. The leader must know
	// them all, or it would choose a successor that is no better.
	hungVerdictsTimeout = 1500 * time.Millisecond
	slowVerdictsTimeout = 10 * time.Second
	hungDiskTimeout     = 3 * time.Second // longer: a slow disk recovers faster than a failover reconciles
	// The wait before another attempt doubles with each refusal, this many times at most.
	resignAgainAfter = time.Second
	resignDoublings  = 2
)

// resigner resigns as primary of volumes that this server cannot serve, because it cannot reach any
// of their other replicas or because its own disk is hung or slow. Those replicas may be healthy
// and reachable from another server. In that case the metadata service, which this server can still
// reach, does not let it continue without them (H41).
type resigner struct {
	node           string
	client         metapb.MetadataClient
	volumes        func() []core.VolumeStatus
	remoteReplicas func(core.VolumeStatus) []core.ReplicaStatus
	impaired       func() map[block.VolumeID]metapb.Disk_Impairment
	log            *slog.Logger
	outages        map[block.VolumeID]outage
}

// outage is the time for which a volume has been unservable.
type outage struct {
	since    map[string]time.Time // by reason, so that one that comes and goes delays no other
	resigned time.Time
	refusals int
}

// reason says why another server should serve a volume, and how long to tolerate that.
type reason struct {
	why   string
	limit time.Duration
}

// due notes the reasons that hold now, and returns one that has held for long enough, or "".
func (o *outage) due(reasons []reason, now time.Time) (why string) {
	before := o.since
	o.since = make(map[string]time.Time, len(reasons))
	for _, r := range reasons {
		since := cmp.Or(before[r.why], now)
		o.since[r.why] = since
		// The second wait applies if no other server can take over.
		if now.Sub(since) >= r.limit && now.Sub(o.resigned) >= max(r.limit, resignAgainAfter<<min(o.refusals, resignDoublings)) {
			why = cmp.Or(why, r.why)
		}
	}
	return why
}

// run checks the volumes until ctx ends.
func (a *resigner) run(ctx context.Context) {
	for ; ctx.Err() == nil; wait.Sleep(ctx, resignCheckInterval) {
		now, unservable, impaired := time.Now(), map[block.VolumeID]outage{}, a.impaired()
		for _, v := range a.volumes() {
			reasons := a.diagnose(v, impaired[v.ID])
			if len(reasons) == 0 {
				continue
			}
			o := a.outages[v.ID]
			if why := o.due(reasons, now); why != "" {
				if err := a.resign(ctx, v, why); err != nil {
					if o.refusals++; o.refusals == 1 {
						a.log.Warn("cannot serve the volume, and no other node can take over", "volume_id", v.ID, "why", why, "err", err)
					}
				}
				o.resigned = time.Now()
			}
			unservable[v.ID] = o
		}
		a.outages = unservable
	}
}

// diagnose returns the reasons to resign, the gravest first. There is none if the volume is healthy,
// no request is blocked, or all its replicas are here.
func (a *resigner) diagnose(v core.VolumeStatus, disk metapb.Disk_Impairment) (reasons []reason) {
	blank := len(v.Replicas) == 0 // any server can make the first allocation
	remote := a.remoteReplicas(v)
	if len(remote) == 0 && !blank {
		return nil
	}
	const notResponding = "its disk is not responding"
	switch {
	case disk == metapb.Disk_HUNG && v.Hung: // requests have shown that other replicas are faster
		reasons = append(reasons, reason{notResponding, resignCheckInterval})
	case disk == metapb.Disk_HUNG:
		reasons = append(reasons, reason{notResponding, hungVerdictsTimeout})
	case v.Hung && !blank:
		reasons = append(reasons, reason{notResponding, hungDiskTimeout})
	}
	answers := func(m core.ReplicaStatus) bool {
		return m.State == core.StateIn || m.State == core.StateResyncing || m.Returning
	}
	// Replicas whose disks stall together with the local one also look unreachable. The shorter limit
	// must not overtake their verdicts.
	if !blank && disk != metapb.Disk_HUNG && v.Blocked > 0 && !slices.ContainsFunc(remote, answers) {
		reasons = append(reasons, reason{"it cannot reach any other replica", isolationTimeout})
	}
	faster := func(m core.ReplicaStatus) bool { return answers(m) && !m.Lags }
	if disk == metapb.Disk_SLOW && (blank || slices.ContainsFunc(remote, faster)) {
		reasons = append(reasons, reason{"its disk is very slow", slowVerdictsTimeout})
	}
	return reasons
}

// impairedVolumes returns the open volumes that depend on a local disk that is hung or slow.
func (s *Server) impairedVolumes() map[block.VolumeID]metapb.Disk_Impairment {
	impaired := map[block.VolumeID]metapb.Disk_Impairment{}
	for _, d := range s.disks.store.Reports() {
		if !d.Hung && !d.Slow {
			continue
		}
		for _, id := range s.manager.Dependents(d.ID) {
			if d.Hung {
				impaired[id] = metapb.Disk_HUNG
			} else if impaired[id] != metapb.Disk_HUNG {
				impaired[id] = metapb.Disk_SLOW
			}
		}
	}
	return impaired
}

func (a *resigner) resign(ctx context.Context, v core.VolumeStatus, why string) error {
	ctx, cancel := context.WithTimeout(ctx, apiclient.CallTimeout)
	defer cancel()
	r, err := a.client.Resign(ctx, &metapb.ResignRequest{
		VolumeId: v.ID.String(), Generation: uint64(v.Generation), Why: fmt.Sprintf("node %q resigned: %s", a.node, why),
	})
	if errors.Is(err, block.ErrStale) { // another node has already taken over
		return nil
	}
	if err == nil {
		a.log.Warn("cannot serve the volume; resigned so that another node takes over", "volume_id", v.ID, "why", why, "node", r.GetNode())
	}
	return err
}
