package leader

import (
	"context"
	"time"

	"github.com/gabion-storage/gabion/raft/metapb"
)

// abandonedAfter is the time from the last request for a pending clone to its deletion.
const abandonedAfter = time.Hour

// CloneCollector deletes pending snapshots and clones that no client requests any more. Their
// callers never received an id, so they would leak.
type CloneCollector struct {
	Env
	Requests // of the pending clones that clients wait for

	idle stopwatches // since the last request, by id
}

// Round is to be called every MaintainEvery. A clone that is already old when first seen is left to
// the operator: the metadata may come from a backup taken before the clone was completed and used.
func (c *CloneCollector) Round(ctx context.Context, term uint64) {
	requested := c.take()
	c.idle.beginRound(term, c.Clock())
	for vol := range c.View().Pending() {
		id := vol.GetId()
		if !c.idle.running(id) && c.Clock().Sub(time.Unix(0, vol.GetCreatedAt())) >= abandonedAfter {
			continue
		}
		if requested[id] {
			c.idle.restart(id)
			continue
		}
		if c.idle.elapsed(id) < abandonedAfter {
			continue
		}
		c.Log.Warn("deleting an unfinished snapshot or clone that is no longer requested", "volume_id", id, "limit", abandonedAfter)
		_, err := c.Propose(ctx, &metapb.Command{Kind: &metapb.Command_DeleteVolume{DeleteVolume: &metapb.DeleteVolume{Id: id, Version: vol.GetVersion()}}})
		if err != nil { // it may have just completed
			c.Log.Warn("cannot delete an abandoned snapshot or clone; will check it again", "volume_id", id, "err", err)
		}
	}
}
