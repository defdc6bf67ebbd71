package metadata

import (
	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/raft/metapb"
)

// checkRevert checks what lets a disk recognise discarded data; see REVERTS.md.
func checkRevert(v *View, vol *volume) error {
	r := vol.Revert
	if (r != nil || vol.Source.GetIdentical()) && v.level < LevelBackups {
		return broken("volume %q has a revert or identical replicas at level %d", vol.Name, v.level)
	}
	if r == nil {
		return nil
	}
	if vol.Snapshot || vol.Source.GetPending() || r.Generation == 0 || r.Generation > vol.grant.GetGeneration() || r.FromVersion >= vol.Version {
		return broken("%s %q in generation %d has the revert %v", kindOf(vol.Volume), vol.Name, vol.grant.GetGeneration(), r)
	}
	return nil
}

// beganRevert reports whether a revert was requested between two states of a volume.
func beganRevert(old, now *volume) bool {
	return now.Revert.GetFromVersion() != old.Revert.GetFromVersion()
}

// checkRevertTransition replaces the other transition checks for the command that begins a revert.
func checkRevertTransition(old, now *volume) error {
	resized := now.Size != old.WantedSize && old.Standby() == nil // a promotion restores the size
	switch {
	case now.Revert.GetFromVersion() != old.Version || len(old.attachments) > 0 && !now.discarding() || len(now.attachments) > 0:
		return broken("volume %q was reverted while attached, or from another version than %d", old.Name, old.Version)
	case now.Name != old.Name, now.Rack != old.Rack, resized, now.WantedSize != now.Size,
		!proto.Equal(now.Source, old.Source), !proto.Equal(now.Wanted(), old.Wanted()):
		return broken("a revert changed volume %v to %v", old.Volume, now.Volume)
	case now.Revert.Generation <= old.grant.GetGeneration(), now.CacheEpoch <= old.CacheEpoch, now.runs.Len() > 0:
		return broken("a revert of volume %q kept its generation, cache epoch or runs", old.Name)
	}
	for _, m := range old.members {
		if next := now.member(m.DiskId); next.GetState() != metapb.Member_OUT || next.GetMovedGeneration() == 0 || next.AdmittedGeneration < now.Revert.Generation {
			return broken("a revert of volume %q left no leftover record for disk %s", old.Name, m.DiskId)
		}
	}
	return nil
}
