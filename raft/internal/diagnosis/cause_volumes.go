package diagnosis

import (
	"cmp"
	"slices"
	"strings"

	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// exportVolumes counts and names the affected volumes.
func (c *cause) exportVolumes(out *metapb.Cause) {
	volumes := c.reported()
	slices.SortStableFunc(volumes, func(a, b *metapb.Volume) int {
		return cmp.Or(query.TrueFirst(c.volumes[a], c.volumes[b]), query.TrueFirst(!a.GetSnapshot(), !b.GetSnapshot()))
	})
	out.Volumes, out.Claims = int64(len(volumes)), map[string]string{}
	for i, vol := range volumes {
		if i < causeExamples { // a volume that is the object is the only one
			out.Examples = append(out.Examples, vol.GetName())
			if servesClaim(vol) {
				out.Claims[vol.GetName()] = vol.GetClaim().Text()
			}
		}
		if c.volumes[vol] {
			out.BlockedVolumes++
		}
		if vol.GetSnapshot() {
			out.Snapshots++
		}
	}
}

// reported returns the affected volumes by name. It omits the snapshot that a backup schedule keeps
// if a node or a disk affects its source at least as badly.
func (c *cause) reported() []*metapb.Volume {
	if c.summary != "" {
		return c.byName()
	}
	blockedByID := map[string]bool{}
	for vol, blocked := range c.volumes {
		blockedByID[vol.GetId()] = blocked
	}
	return slices.DeleteFunc(c.byName(), func(vol *metapb.Volume) bool {
		blocked, affected := blockedByID[vol.GetSource().GetVolumeId()]
		return vol.GetSchedules().GetMadeBy() == metapb.ScheduleKind_SCHEDULE_BACKUP && affected && (blocked || !c.volumes[vol])
	})
}

// describeObject returns the object for a sentence, with the claim if it is a volume.
func (c *cause) describeObject() string {
	if name, ok := strings.CutPrefix(c.object, "volume "); ok {
		for vol := range c.volumes {
			if vol.GetName() == name {
				return "volume " + volumeName(vol)
			}
		}
	}
	return c.object
}

// volumeName refers to a volume in a sentence, as "shop/orders (pvc-1)" if it has a claim.
func volumeName(vol *metapb.Volume) string {
	if !servesClaim(vol) {
		return vol.GetName()
	}
	return vol.GetClaim().Text() + " (" + vol.GetName() + ")"
}

// servesClaim is false for a deleted volume, whose claim may have another volume by now.
func servesClaim(vol *metapb.Volume) bool { return vol.GetClaim() != nil && vol.GetDeletion() == nil }
