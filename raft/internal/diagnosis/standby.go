package diagnosis

import (
	"fmt"

	"github.com/gabion-storage/gabion/raft/metapb"
)

// isFollowing reports whether a volume is a standby that can be promoted, and has no problem.
func isFollowing(vol *metapb.Volume) bool {
	s, l := vol.Standby(), vol.GetLoad()
	return s.GetApplied() != nil && !s.GetStopped() && !l.GetSuspended() && l.GetFailure() == ""
}

// standbyCondition explains why a standby does not follow its source, or cannot be promoted yet.
func (in *Input) standbyCondition(vol *metapb.Volume) *metapb.Condition {
	l, name := vol.GetLoad(), vol.GetName()
	problem, remedy := "The standby cannot be promoted yet: it is applying its first backup.", "Wait, or delete the volume to give up."
	switch {
	case l.GetSuspended():
		problem = "The standby has stopped: the recovered metadata does not say whether it had been promoted."
		remedy = fmt.Sprintf("If it had, run `gabion volume release %s`. Otherwise clone the snapshot that `gabion volume show` names, or delete it and create it again.", name)
	case l.GetStandby().GetStopped():
		problem, remedy = "The standby has stopped: its promotion has not finished.", fmt.Sprintf("Repeat `gabion standby promote %s`.", name)
	case l.GetFailure() != "":
		problem = fmt.Sprintf("The standby cannot follow its source: %s.", NameDisks(in.View, l.GetFailure()))
		remedy = "The cluster keeps trying. `gabion standby list` shows the backup that a promotion would use."
	}
	return volumeCondition(metapb.Condition_WARNING, vol, problem, remedy)
}
