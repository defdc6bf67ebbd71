package web

import (
	"context"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/apiclient"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// claimPause is the least time between two listings for claims.
const claimPause = 10 * time.Second

// claimIndex has the claims of the volumes that a list mentions. Unlike apiclient.Claims, it settles
// all unknown ids with one listing and forgets old ones: a history names many snapshots and deleted
// volumes, and the page runs for months.
type claimIndex struct {
	cluster  metapb.MetadataClient
	byVolume map[string]string // empty: the id has no claim
	listedAt time.Time
}

// learn lists the volumes if an id is new. It keeps the claim of a volume that is deleted later.
func (c *claimIndex) learn(ctx context.Context, ids []string) {
	unknown := func(id string) bool { _, known := c.byVolume[id]; return !known && id != "" }
	if time.Since(c.listedAt) < claimPause || !slices.ContainsFunc(ids, unknown) {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, listingPatience) // events must also show without a leader
	defer cancel()
	volumes, err := apiclient.ListVolumes(ctx, c.cluster, &metapb.ListVolumesRequest{MaxEntries: listingPage})
	if c.listedAt = time.Now(); err != nil {
		return
	}
	next := map[string]string{}
	for _, id := range ids {
		next[id] = c.byVolume[id]
	}
	for _, v := range volumes {
		next[v.GetId()] = v.GetClaim().Text()
	}
	c.byVolume = next
}
