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

	timer roundTimer
	idle  map[string]time.Duration // since the last request, by id
}

// Round is to be called every MaintainEvery. A clone that is already old when first seen is left to
// the operator: the metadata may come from a backup taken before the clone was completed and used.
func (c *CloneCollector) Round(ctx context.Context, term uint64) {
	requested := c.take()
	v, idle := c.View(), map[string]time.Duration{}
	passed, newTerm := c.timer.lap(term, c.Clock())
	if newTerm {
		c.idle = nil
	}
	for vol := range v.Pending() {
		id := vol.GetId()
		switch before, known := c.idle[id]; {
		case known && !requested[id]:
			idle[id] = before + passed
		case known || c.Clock().Sub(time.Unix(0, vol.GetCreatedAt())) < abandonedAfter:
			idle[id] = 0
		default:
			continue
		}
		if idle[id] < abandonedAfter {
			continue
		}
		c.Log.Warn("deleting an unfinished snapshot or clone that is no longer requested", "volume_id", id, "limit", abandonedAfter)
		_, err := c.Propose(ctx, &metapb.Command{Kind: &metapb.Command_DeleteVolume{DeleteVolume: &metapb.DeleteVolume{Id: id, Version: vol.GetVersion()}}})
		if err != nil { // it may have just completed
			c.Log.Warn("cannot delete an abandoned snapshot or clone; will check it again", "volume_id", id, "err", err)
		}
	}
	c.idle = idle
}
