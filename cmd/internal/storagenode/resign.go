package storagenode

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/cmd/internal/process"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/primary"
)

const (
	resignCheckInterval = 250 * time.Millisecond
	// How long a volume must be unservable before this server resigns.
	isolationTimeout = time.Second
	hungDiskTimeout  = 3 * time.Second // longer: a slow disk recovers faster than a failover reconciles
)

// resigner resigns as primary of volumes that this server cannot serve, because it cannot reach any
// of their other replicas or because its own disk is hung. Those replicas may be healthy and
// reachable from another server. In that case the metadata service, which this server can still
// reach, does not let it continue without them (H41).
type resigner struct {
	node           string
	client         metapb.MetadataClient
	volumes        func() []primary.VolumeStatus
	remoteReplicas func(primary.VolumeStatus) []primary.MemberStatus
	log            *slog.Logger
	since          map[block.VolumeID]time.Time // when each became unservable
}

// run checks the volumes until ctx ends.
func (a *resigner) run(ctx context.Context) {
	a.since = map[block.VolumeID]time.Time{}
	for ; ctx.Err() == nil; process.Sleep(ctx, resignCheckInterval) {
		now, unservable := time.Now(), map[block.VolumeID]time.Time{}
		for _, v := range a.volumes() {
			why, limit := a.diagnose(v)
			if why == "" {
				continue
			}
			since, known := a.since[v.ID]
			if !known {
				since = now
			}
			if now.Sub(since) >= limit {
				a.resign(ctx, v, why)
				since = time.Now() // wait again, in case no other server can take over
			}
			unservable[v.ID] = since
		}
		a.since = unservable
	}
}

// diagnose returns why this server cannot serve a volume that has remote replicas, and how long to
// tolerate that. The reason is empty if the volume is healthy or no request is blocked.
func (a *resigner) diagnose(v primary.VolumeStatus) (why string, limit time.Duration) {
	remote := a.remoteReplicas(v)
	answers := func(m primary.MemberStatus) bool {
		return m.State == primary.MemberIn || m.State == primary.MemberJoining
	}
	switch {
	case len(remote) == 0:
		return "", 0
	case v.Hung:
		return "its disk is not responding", hungDiskTimeout
	case v.Blocked > 0 && !slices.ContainsFunc(remote, answers):
		return "it cannot reach any other replica", isolationTimeout
	}
	return "", 0
}

func (a *resigner) resign(ctx context.Context, v primary.VolumeStatus, why string) {
	ctx, cancel := context.WithTimeout(ctx, process.CallTimeout)
	defer cancel()
	r, err := a.client.Resign(ctx, &metapb.ResignRequest{
		VolumeId: v.ID.String(), Generation: uint64(v.Generation), Why: fmt.Sprintf("node %q resigned: %s", a.node, why),
	})
	switch {
	case err == nil:
		a.log.Warn("cannot serve the volume; resigned so that another node takes over", "volume_id", v.ID, "why", why, "node", r.GetNode())
	case !errors.Is(err, block.ErrStale): // ErrStale: another node has already taken over
		a.log.Warn("cannot serve the volume, and no other node can take over", "volume_id", v.ID, "why", why, "err", err)
	}
}
