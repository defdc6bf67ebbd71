package storagenode

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/raft/apiclient"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/primary/core"
)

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
