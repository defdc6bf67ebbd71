package schedule

import (
	"slices"
	"time"

	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/backup/jobs"
	"github.com/gabion-storage/gabion/server/backup/transfer"
)

// maxCloneAttempts is the number of attempts at one clone beyond which a job stops waiting for it.
const maxCloneAttempts = 10

// awaitedClones returns the pending clones that a snapshot needs: itself, the rest of its group, and
// those that their sources make first.
func awaitedClones(v *metadata.View, id string) (clones []*metapb.Volume) {
	snapshot := jobs.VolumeOf(v, id)
	members := []*metapb.Volume{snapshot}
	if group := snapshot.GetSource().GetGroup(); group != nil {
		members = v.Group(group.GetName())
	}
	for _, member := range members {
		queue := jobs.VolumeOf(v, member.GetSource().GetVolumeId()).GetPendingClones()
		for _, clone := range queue[:slices.Index(queue, member.GetId())+1] {
			clones = append(clones, jobs.VolumeOf(v, clone))
		}
	}
	return clones
}

// cloneTime returns how long the servers may need for a snapshot's awaitedClones, which may all be
// on one disk. It is 0 if none has begun, so that a job which cannot start frees its turn.
func cloneTime(v *metadata.View, id string) time.Duration {
	size, begun := int64(0), false
	for _, clone := range awaitedClones(v, id) {
		size += clone.GetSize()
		begun = begun || clone.GetSource().GetTakenAt() != 0
	}
	if !begun {
		return 0
	}
	return transfer.CloneTime(size)
}

// keepsFailing reports whether one of a snapshot's awaitedClones has had too many attempts, and the
// last is recent. Each attempt raises the clone's generation.
func keepsFailing(v *metadata.View, id string, now time.Time) bool {
	return slices.ContainsFunc(awaitedClones(v, id), func(clone *metapb.Volume) bool {
		parsed, err := metapb.ParseVolumeID("volume id", clone.GetId())
		recent := now.Sub(time.Unix(0, clone.GetSource().GetTakenAt())) < jobs.StallTimeout
		return err == nil && recent && v.Grant(parsed).GetGeneration() > maxCloneAttempts
	})
}
