package claimevents

import (
	"cmp"
	"maps"
	"math"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/csi/kube"
	"github.com/gabion-storage/gabion/raft/metapb"
)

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
