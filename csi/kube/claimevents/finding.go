package claimevents

import (
	"fmt"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/csi/kube"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// Topics are reported independently. Each is the start of its events' reasons.
const (
	redundancy = "Redundancy"
	backups    = "Backup"
)

const notRestorable = "BackupNotRestorable"

// subject is one topic of one volume.
type subject struct{ volumeID, topic string }

// finding is the state of a subject. Its message stays the same while the state does. It holds no
// error text, because a claim's owner may not be meant to see a target's address.
type finding struct {
	warning         bool
	reason, message string
}

func redundancyOf(v *metapb.Volume, health *metapb.VolumeHealth) finding {
	have := health.GetReplicas()
	// A replica that a new policy adds was never lost.
	want := min(v.GetPolicy().GetReplicas(), v.Wanted().GetReplicas())
	if len(health.GetDiskIds()) == 0 { // it has no data to lose
		have = want
	}
	count := fmt.Sprintf("has %d of %s available.", min(have, want), text.Count(want, "replica"))
	switch {
	case have >= want:
		return finding{false, "RedundancyRestored", count}
	case have == 0:
		count += " I/O cannot proceed."
	}
	return finding{true, "RedundancyLost", count + " See `gabion status`."}
}

// backupsOf needs the last warning, because a changed schedule ends a problem without a backup.
func backupsOf(state *metapb.ScheduleState, r *metapb.Restorability, told finding, now time.Time) finding {
	last, began := "None has succeeded yet.", r.GetTakenAt()
	if r == nil { // a leader of 0.5.0 has no evidence
		began = state.GetLast().GetStartedAt()
	}
	if began != 0 {
		last = "The last good one began at " + time.Unix(0, began).UTC().Format(time.RFC3339) + "."
	} else if state.GetLast() != nil {
		last = "The earlier ones are lost."
	}
	// A volume that has never had a backup has lost none. Only a good backup or a new schedule ends a warning.
	had := began != 0 || state.GetLast() != nil || r.GetState() == metapb.Restorability_LOST
	lasts := told.reason == notRestorable && r.GetState() != metapb.Restorability_RESTORABLE && r.GetState() != metapb.Restorability_AWAITS_FIRST
	backup := fmt.Sprintf("scheduled backup to target %q. %s", state.GetTarget(), last)
	switch {
	case state.GetFailure() != nil:
		return finding{true, "BackupFailed", "failed its " + backup + " See `gabion status`."}
	case state.Overdue(now):
		return finding{true, "BackupOverdue", "is late for its " + backup + " See `gabion status`."}
	case r.GetWanted() && (had && r.GetProblem() != "" || lasts):
		return finding{true, notRestorable, "cannot be restored from its last backup, which is missing or damaged, or cannot be checked. See `gabion status`."}
	case told.reason == notRestorable && r.GetState() == metapb.Restorability_RESTORABLE && r.GetProblem() == "":
		return finding{false, "BackupRecovered", "can be restored again. " + last}
	case state.GetLast() == nil || strings.Contains(told.message, last):
		return finding{false, "BackupScheduleChanged", "has no new backup, but its schedule was changed or removed."}
	}
	return finding{false, "BackupRecovered", "completed its " + backup}
}

// text returns the message of the event.
func (f finding) text(volumeID string) string { return "Volume " + volumeID + " " + f.message }

// parseEvent reverses text. It refuses the events of node plugins, which have the same source.
func parseEvent(e kube.Event) (subject, finding, bool) {
	words := strings.SplitN(e.Message, " ", 3)
	for _, topic := range []string{redundancy, backups} {
		if strings.HasPrefix(e.Reason, topic) && len(words) == 3 && words[0] == "Volume" {
			return subject{words[1], topic}, finding{e.Type == kube.Warning, e.Reason, words[2]}, true
		}
	}
	return subject{}, finding{}, false
}
