package sim

import (
	"fmt"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/primary"
)

// The simulator counts the state transitions listed in server/primary/DESIGN.md (replicas) and
// raft/metadata/DESIGN.md (replica records, volumes, extent groups), so that a test can tell which
// ones random runs never reach.

func (w *world) moved(what, from, to string) {
	w.transitions[fmt.Sprintf("%s: %s to %s", what, from, to)]++
}

// look counts the replicas' state transitions.
func (v *volume) look() {
	if v.was == nil {
		v.was = map[*primary.Copy]string{}
	}
	for _, cp := range v.copies {
		was, known := v.was[cp]
		if !known {
			was = "away"
		}
		if is := cp.State(); is != was {
			v.was[cp] = is
			v.moved("copy", was, is)
		}
	}
}

// look counts a command's changes to each volume's replicas, extent groups and cache epoch.
func (c *cell) look(before, after *metadata.View) {
	for _, vol := range after.Volumes(metadata.Position{}, 0) {
		id := block.VolumeID{UUID: mustUUID(vol.Id)}
		was, is := before.Map(id), after.Map(id)
		if was == nil || was.Volume.Version == is.Volume.Version && was.Grant.GetGeneration() == is.Grant.GetGeneration() {
			continue
		}
		for _, m := range is.Members {
			i := slices.IndexFunc(was.Members, func(o *metapb.Member) bool { return o.DiskId == m.DiskId })
			switch {
			case i < 0:
				c.moved("member", "none", standing(m))
			case standing(was.Members[i]) != standing(m):
				c.moved("member", standing(was.Members[i]), standing(m))
			case !proto.Equal(was.Members[i].Incarnation, m.Incarnation):
				c.moved("member", standing(m), standing(m)+" as another incarnation")
			}
		}
		if len(is.Runs) > len(was.Runs) {
			c.moved("run", "unborn", "born")
		}
		if is.Volume.CacheEpoch > was.Volume.CacheEpoch {
			c.moved("volume", "open", "open with a new cache epoch")
		}
		if is.Grant.GetGeneration() > was.Grant.GetGeneration() {
			c.moved("volume", grantedTo(was.Grant), "granted")
		}
		if is.Grant.GetOpened() && !was.Grant.GetOpened() {
			c.moved("volume", "granted", "open")
		}
	}
}

func standing(m *metapb.Member) string { return strings.ToLower(m.State.String()) }

func grantedTo(g *metapb.Grant) string {
	switch {
	case g.GetGeneration() == 0:
		return "idle"
	case g.GetOpened():
		return "open"
	}
	return "granted"
}
