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
	// How long this server cannot serve a volume before another one may try.
	isolationTimeout = time.Second
	hungDiskTimeout  = 3 * time.Second // a disk that is only slow comes back, and copies that must be compared would be slower
)

// resigner gives volumes up that this server has but cannot serve: because it is cut
// off from all their other copies, or because its own disk hangs. Those elsewhere may be
// well: then another server reaches them, and the metadata service, which this one still
// hears, does not let it go on without them (H41).
type resigner struct {
	node           string
	client         metapb.MetadataClient
	volumes        func() []primary.VolumeStatus
	remoteReplicas func(primary.VolumeStatus) []primary.MemberStatus // copies on other nodes
	log            *slog.Logger
	since          map[block.VolumeID]time.Time // sick
}

// run looks until ctx ends.
func (a *resigner) run(ctx context.Context) {
	a.since = map[block.VolumeID]time.Time{}
	for ; ctx.Err() == nil; process.Sleep(ctx, resignCheckInterval) {
		now, sick := time.Now(), map[block.VolumeID]time.Time{}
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
				since = time.Now() // nobody else may be able to, either
			}
			sick[v.ID] = since
		}
		a.since = sick
	}
}

// diagnose is why a volume with copies elsewhere cannot be served here, and for how long that is endured; empty: it can, or nobody asks for it.
func (a *resigner) diagnose(v primary.VolumeStatus) (why string, limit time.Duration) {
	elsewhere := a.remoteReplicas(v)
	answers := func(m primary.MemberStatus) bool {
		return m.State == primary.MemberIn || m.State == primary.MemberJoining
	}
	switch {
	case len(elsewhere) == 0:
		return "", 0
	case v.Hung:
		return "its disk is not responding", hungDiskTimeout
	case v.Blocked > 0 && !slices.ContainsFunc(elsewhere, answers):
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
	case !errors.Is(err, block.ErrStale): // that is done already
		a.log.Warn("cannot serve the volume, and no other node can take over", "volume_id", v.ID, "why", why, "err", err)
	}
}
