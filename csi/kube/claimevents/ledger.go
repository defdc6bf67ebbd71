package claimevents

import (
	"cmp"
	"fmt"
	"maps"
	"math"
	"slices"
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

// ledger has the subjects with a problem, or with a warning that no recovery has followed.
type ledger map[subject]*entry

type entry struct {
	subject
	volumeName  string
	claim       *metapb.Claim
	claimUID    string
	replicas    uint32 // available
	found, told finding

	toldAt    time.Time // or when the problem was found
	differsAt time.Time // since when found has differed from told; zero: it does not
	retryAt   time.Time // zero: the last attempt did not fail
	unbound   bool      // the last attempt found no claim
}

// ledgerOf returns what existing events have told the claims.
func ledgerOf(events []kube.Event, now time.Time) ledger {
	l := ledger{}
	slices.SortFunc(events, func(a, b kube.Event) int { return cmp.Compare(a.LastTimestamp, b.LastTimestamp) })
	for _, e := range events {
		at, err := time.Parse(time.RFC3339, e.LastTimestamp)
		if at.After(now) { // the clock of another node
			at = now
		}
		if s, told, ok := parseEvent(e); ok && err == nil {
			l[s] = &entry{subject: s, told: told, toldAt: at}
		}
	}
	return l
}

// next returns the ledger after a complete listing, without the volumes that are gone.
func (l ledger) next(pages []*metapb.ListVolumesResponse, now time.Time) ledger {
	next := ledger{}
	for _, page := range pages {
		for i, health := range page.GetHealth() {
			v := page.GetVolumes()[i]
			for _, s := range []subject{{v.GetId(), redundancy}, {v.GetId(), backups}} {
				e := cmp.Or(l[s], &entry{subject: s, toldAt: now})
				if e.observe(v, health, now); e.found.warning || e.told.warning {
					next[s] = e
				}
			}
		}
	}
	return next
}

func (e *entry) observe(v *metapb.Volume, health *metapb.VolumeHealth, now time.Time) {
	before := e.found
	e.volumeName, e.replicas = v.GetName(), health.GetReplicas()
	e.claim, e.claimUID = v.GetClaim(), v.GetClaimState().GetUid()
	if e.topic == redundancy {
		e.found = redundancyOf(v, health)
	} else {
		e.found = backupsOf(v.GetSchedules().GetBackup(), health.GetRestorability(), e.told, now)
	}
	switch {
	case e.found == e.told:
		e.differsAt = time.Time{}
	case e.differsAt.IsZero(), e.found.warning != before.warning:
		e.differsAt = now
	}
}

// due returns the entries that need an event, the most urgent first.
func (l ledger) due(now time.Time, interval time.Duration) []*entry {
	due := slices.DeleteFunc(slices.Collect(maps.Values(l)), func(e *entry) bool {
		settled := e.found != e.told && now.Sub(e.differsAt) >= settleRounds*interval
		expiring := e.found.warning && e.told.warning && now.Sub(e.toldAt) >= repeatRounds*interval
		return now.Before(e.retryAt) || !settled && !expiring
	})
	slices.SortFunc(due, func(a, b *entry) int {
		return cmp.Or(cmp.Compare(a.class(), b.class()), a.retryAt.Compare(b.retryAt), cmp.Compare(a.rank(), b.rank()), a.toldAt.Compare(b.toldAt))
	})
	return due
}

// class puts changes first, then repetitions, then the volumes that had no claim.
func (e *entry) class() int {
	switch {
	case e.unbound:
		return 2
	case e.found == e.told:
		return 1
	}
	return 0
}

// rank puts new warnings first, by the replicas that are left.
func (e *entry) rank() uint32 {
	if e.found == e.told || !e.found.warning {
		return math.MaxUint32
	}
	return e.replicas
}
