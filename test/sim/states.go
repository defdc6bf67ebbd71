package sim

import (
	"fmt"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/primary/core"
)

// The simulator counts the state transitions listed in server/primary/REPLICAS.md (replicas) and
// raft/metadata/REPLICAS.md and raft/metadata/DESIGN.md (replica records, volumes, extent groups), so
// that a test can tell which ones random runs never reach.

func (w *world) count(format string, args ...any) { w.transitions[fmt.Sprintf(format, args...)]++ }

func (w *world) moved(what, from, to string) { w.count("%s: %s to %s", what, from, to) }

func lower(s fmt.Stringer) string { return strings.ToLower(s.String()) }

func shape(from, to string) string {
	switch {
	case from == "":
		return "add"
	case to == "":
		return "drop"
	}
	return "replace"
}

// countOrder counts a decision of the planner.
func (w *world) countOrder(m *metapb.Move) {
	switch {
	case m == nil:
		w.count("planner: cancel")
	case m.Urgent:
		w.count("planner: urgent")
	default:
		w.count("planner: %s for %s", shape(m.FromDisk, m.ToDisk), lower(m.Reason))
	}
}

// countMove counts an extent group that has moved, by the state of the plan at that moment.
func (w *world) countMove(before *metadata.View, t transfer) {
	switch m := before.Move(t.volume); {
	case m.GetFromDisk() != t.from || m.GetToDisk() != t.to:
		w.count("moved: after the plan changed")
	default:
		w.count("moved: %s for %s", shape(t.from, t.to), lower(m.Reason))
		if before.Rebalance().GetPaused() {
			w.count("moved: during a pause")
		}
	}
	if vol := before.Volume(t.volume); vol.Snapshot {
		w.count("moved: %s in a snapshot", shape(t.from, t.to))
	} else if vol.Source != nil {
		w.count("moved: %s in a clone", shape(t.from, t.to))
	}
}

// countCommand counts successful commands whose effect the other counts do not show.
func (w *world) countCommand(before *metadata.View, cmd *metapb.Command) {
	switch f := cmd.GetFenced(); {
	case f.GetMarkOut().GetFull():
		w.count("member: out because it is full")
	case f.GetConfirmWriteThrough() != nil:
		w.count("volume: write-through confirmed")
	case f.GetCommitExtentGroups() != nil:
		for r := range before.ExtentGroups(volumeID(f.Fence.VolumeId)) {
			if onlyIn(f.GetCommitExtentGroups().ExtentGroups[0], r) != "" {
				w.count("run: allocated on another replica set")
				break
			}
		}
	}
}

// look counts the replicas' state transitions.
func (v *volume) look() {
	if v.was == nil {
		v.was = map[*core.Replica]string{}
	}
	for _, rep := range v.replicas {
		was, known := v.was[rep]
		if !known {
			was = "away"
		}
		if is := rep.State(); is != was {
			v.was[rep] = is
			v.moved("copy", was, is)
		}
	}
}

// look counts a command's changes to each volume's replicas, extent groups and cache epoch.
func (c *controlPlane) look(before, after *metadata.View) {
	for _, vol := range after.Volumes(metadata.Position{}, 0) {
		id := volumeID(vol.Id)
		was, is := before.Map(id), after.Map(id)
		if was == nil || was.Volume.Version == is.Volume.Version && was.Grant.GetGeneration() == is.Grant.GetGeneration() {
			continue
		}
		for _, m := range is.Replicas {
			i := slices.IndexFunc(was.Replicas, func(o *metapb.Replica) bool { return o.DiskId == m.DiskId })
			switch {
			case i < 0:
				c.moved("member", "none", standing(m))
			case standing(was.Replicas[i]) != standing(m):
				c.moved("member", standing(was.Replicas[i]), standing(m))
			case !proto.Equal(was.Replicas[i].Incarnation, m.Incarnation):
				c.moved("member", standing(m), standing(m)+" as another incarnation")
			}
		}
		if len(is.ExtentGroups) > len(was.ExtentGroups) {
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

func standing(m *metapb.Replica) string { return lower(m.State) }

func grantedTo(g *metapb.Grant) string {
	switch {
	case g.GetGeneration() == 0:
		return "idle"
	case g.GetOpened():
		return "open"
	}
	return "granted"
}
