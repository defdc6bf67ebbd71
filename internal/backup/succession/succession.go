// Package succession orders backups, and decides which of them has a claim's current data; see
// DESIGN.md.
package succession

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/internal/text"
)

// UnknownSource is the Origin.RestoredFrom of a volume that was loaded, but from no known backup.
const UnknownSource = "unknown"

// Origin is what a backup records about how its volume came to its data and its claim. Earlier
// releases record a part of it, or none.
type Origin struct {
	CreatedAt    time.Time `json:"volume_created_at,omitzero"`
	RestoredFrom string    `json:"restored_from,omitempty"` // a backup's id
	ClonedFrom   string    `json:"cloned_from,omitempty"`   // a volume's id
	// OverwrittenFrom is the last backup of another volume that was restored in place.
	OverwrittenFrom string `json:"overwritten_from,omitempty"`
	// Claimed is when the volume got the claim. Given means that it had its data by then.
	Claimed Position `json:"claimed,omitzero"`
	Given   bool     `json:"claim_given,omitempty"`
	// Bound means that the CSI controller had seen Kubernetes bind the claim to the volume.
	Bound bool `json:"claim_bound,omitempty"`
}

// with returns what is known after a later backup, which an earlier release may have made.
func (o Origin) with(later Origin) Origin {
	if o.RestoredFrom == "" || o.RestoredFrom == UnknownSource {
		o.RestoredFrom = cmp.Or(later.RestoredFrom, o.RestoredFrom)
	}
	if later.Claimed.Compare(o.Claimed) > 0 {
		o.Claimed, o.Given = later.Claimed, later.Given
	}
	o.CreatedAt, o.ClonedFrom = cmp.Or(later.CreatedAt, o.CreatedAt), cmp.Or(later.ClonedFrom, o.ClonedFrom)
	o.OverwrittenFrom = cmp.Or(later.OverwrittenFrom, o.OverwrittenFrom)
	return o
}

// Backup is a backup in the history of one claim. At most one of Finished, Incomplete and Unreadable
// is set.
type Backup struct {
	ID, Cluster string
	Moment
	Origin

	Finished, Incomplete bool
	Unreadable           bool // only ID, Problem and Unrelated are known
	Problem              string
	Unrelated            bool // other records show that it is of another claim's volume

	Grouped      bool // it is of a group snapshot
	PartialGroup bool // a member of that group has no finished backup
	GroupOmits   bool // the group is partial because it left out an unavailable volume
}

func (b Backup) ended() bool { return b.Finished || b.Incomplete }

// endedInOrder returns the finished and incomplete backups of a list, the oldest first.
func endedInOrder(backups []Backup) []Backup {
	ended := slices.DeleteFunc(slices.Clone(backups), func(b Backup) bool { return !b.ended() })
	Sort(ended, func(b Backup) Moment { return b.Moment })
	return ended
}

// Volume is what its backups say about a volume.
type Volume struct {
	ID string
	Origin
	// First and Last are of the time in which it had the claim, unless no such backup is left.
	First, Last Backup
	Lost        bool // its newest backup says that another volume has taken the claim
	hasParent   bool // it derives from another volume of the claim
}

// bygone reports whether the volume has no backup of the claim's data any more.
func (v Volume) bygone() bool { return v.Last.FormerClaim != "" }

// Volumes is all volumes of one claim.
type Volumes []Volume

// Of groups a claim's finished and incomplete backups by volume, in the order of their first ones.
func Of(backups []Backup) (volumes Volumes) {
	indexes := map[string]int{}
	for _, b := range endedInOrder(backups) {
		at, known := indexes[b.Volume]
		if !known {
			at, indexes[b.Volume], volumes = len(volumes), len(volumes), append(volumes, Volume{ID: b.Volume, First: b, Last: b})
		}
		v := &volumes[at]
		if v.Origin, v.Lost = v.with(b.Origin), b.FormerClaim != ""; !v.Lost {
			v.Last = b
		}
	}
	for i, v := range volumes {
		volumes[i].hasParent = cmp.Or(v.RestoredFrom, v.OverwrittenFrom, v.ClonedFrom) != "" && slices.ContainsFunc(volumes, v.derivesFrom)
	}
	return volumes
}

// reach returns the ids of the volumes that steps lead to from some volumes.
func (all Volumes) reach(from Volumes, step func(from, to Volume) bool) map[string]bool {
	reached := map[string]bool{}
	for pending := slices.Clone(from); len(pending) > 0; pending = pending[1:] {
		for _, to := range all {
			if !reached[to.ID] && step(pending[0], to) {
				reached[to.ID], pending = true, append(pending, to)
			}
		}
	}
	return reached
}

// replacedBy returns the ids of the volumes that some volumes replace, directly or through others.
func (all Volumes) replacedBy(some ...Volume) map[string]bool { return all.reach(some, all.replaces) }

// descendants returns the ids of the volumes whose data comes from some volumes.
func (all Volumes) descendants(of ...Volume) map[string]bool {
	return all.reach(of, func(parent, v Volume) bool { return v.derivesFrom(parent) })
}

func (all Volumes) where(keep func(Volume) bool) Volumes {
	return slices.DeleteFunc(slices.Clone(all), func(v Volume) bool { return !keep(v) })
}

// Candidates returns the volumes that may have the claim's current data. excluded may be nil.
func (all Volumes) Candidates(excluded func(Volume) bool) Volumes {
	if excluded == nil {
		excluded = func(Volume) bool { return false }
	}
	counted := all.where(func(v Volume) bool { return !excluded(v) })
	replaced := all.reach(counted, func(v, old Volume) bool { return all.replaces(v, old) || excluded(old) && v.derivesFrom(old) })
	counted = counted.where(func(v Volume) bool { return !v.bygone() })
	if candidates := counted.where(func(v Volume) bool { return !replaced[v.ID] }); len(candidates) > 0 {
		return candidates
	}
	return counted // the records contradict each other
}

func (all Volumes) replaces(v, old Volume) bool {
	switch {
	case v.ID == old.ID:
		return false
	case v.RestoredFrom == old.Last.ID || v.OverwrittenFrom == old.Last.ID:
		return true
	case v.Last.Cluster != old.Last.Cluster:
		return false
	case old.Last.Position.IsZero():
		return old.Last.TakenAt.Before(v.CreatedAt) && (v.Given || v.hasParent)
	}
	// A restore can take hours, in which a retained volume still records the claim.
	took := v.Claimed.Compare(old.Last.Position) > 0 || v.Last.Bound && v.Last.Position.Compare(old.Last.Position) > 0 && v.Claimed.Compare(old.Claimed) >= 0
	return took && (v.Given || v.RestoredFrom != "" || v.OverwrittenFrom != "" || v.hasParent)
}

// sameVolume reports whether two backups are of one volume, by their ids.
func sameVolume(backupID, otherID string) bool {
	ours, _, _ := strings.Cut(backupID, "-")
	theirs, _, _ := strings.Cut(otherID, "-")
	return ours != "" && ours == theirs
}

func (v Volume) derivesFrom(parent Volume) bool {
	restored := sameVolume(v.RestoredFrom, parent.Last.ID) || sameVolume(v.OverwrittenFrom, parent.Last.ID)
	return v.ID != parent.ID && (restored || v.ClonedFrom != "" && v.ClonedFrom == parent.ID)
}

// rivalGrace is how long a standby's source must go on alone before a younger volume ceases to be
// its rival, if only dates can tell. It exceeds the period of daily backups.
const rivalGrace = 25 * time.Hour

// Rivals returns the volumes that may have taken the claim over from a standby's source.
func (all Volumes) Rivals(sourceID string) Volumes {
	at := slices.IndexFunc(all, func(v Volume) bool { return v.ID == sourceID })
	if at < 0 {
		return all
	}
	source := all[at]
	replaced, descends := all.replacedBy(source), all.descendants(source)
	return all.where(func(v Volume) bool {
		positioned := !v.Last.Position.IsZero()
		switch {
		case v.ID == source.ID, replaced[v.ID] && !replaced[source.ID]:
			return false
		case v.Last.Cluster != source.Last.Cluster && descends[v.ID] && positioned:
			return true
		case v.bygone():
			return false
		case v.Last.Cluster == source.Last.Cluster && positioned && !source.Last.Position.IsZero():
			return source.bygone() || v.Last.Position.Compare(source.Last.Position) > 0 || v.Claimed.Compare(source.Claimed) > 0 && !source.Claimed.IsZero()
		}
		since := source.Last.TakenAt
		if v.derivesFrom(source) || !source.derivesFrom(v) && v.began().After(source.began()) {
			since = since.Add(-rivalGrace)
		}
		return v.Last.TakenAt.After(since)
	})
}

func (v Volume) began() time.Time { return cmp.Or(v.CreatedAt, v.First.TakenAt) }

// described is how many volumes a message names. A Kubernetes event has room for few.
const described = 4

// String describes the volumes for a user who must choose between them, the last ones first.
func (all Volumes) String() string {
	var parts []string
	for _, v := range slices.Backward(all) {
		origin := "of unknown origin"
		switch {
		case v.OverwrittenFrom != "":
			origin = "restored in place from " + v.OverwrittenFrom
		case v.RestoredFrom != "":
			origin = "restored from " + v.RestoredFrom
		case v.Given:
			origin = "given to the claim"
		case v.ClonedFrom != "":
			origin = "a clone"
		case !v.CreatedAt.IsZero():
			origin = "created empty"
		}
		from, to := v.First.TakenAt.UTC().Format(time.RFC3339), v.Last.TakenAt.UTC().Format(time.RFC3339)
		parts = append(parts, fmt.Sprintf("%s (%s, backups from %s to %s)", v.ID, origin, from, to))
	}
	return text.FirstFew(parts, described)
}

// Position is a place in a cluster's log. It is zero where a record has none.
type Position struct {
	Epoch uint64 `json:"epoch"`
	Index uint64 `json:"index"`
}

// IsZero reports whether the position is unknown.
func (p Position) IsZero() bool { return p == Position{} }

// Compare orders two positions of one cluster.
func (p Position) Compare(other Position) int {
	return cmp.Or(cmp.Compare(p.Epoch, other.Epoch), cmp.Compare(p.Index, other.Index))
}

// Place is what a backup records about its place in a history. Earlier releases record none.
type Place struct {
	Position Position `json:"position,omitzero"` // of the request for its snapshot
	// Follows is the latest date of the volume's backups without a position that existed before this
	// one, if that is after its own date.
	Follows time.Time `json:"follows,omitzero"`
	// FormerClaim is the NAMESPACE/NAME that the volume had lost to another.
	FormerClaim string `json:"former_claim,omitempty"`
}

// Moment is all that orders a backup.
type Moment struct {
	Volume  string
	TakenAt time.Time
	Place
}

// Sort orders backups, the oldest first. No other function decides which backup of a volume is the
// newer one. Dates only place the backups without a position, and interleave volumes. It is stable.
func Sort[T any](backups []T, momentOf func(T) Moment) {
	type ranked struct {
		Moment // TakenAt becomes a date that agrees with the positions
		index  int
	}
	ranks := make([]ranked, len(backups))
	for i, b := range backups {
		ranks[i] = ranked{momentOf(b), i}
	}
	byPosition := func(a, b ranked) int { return cmp.Or(a.Position.Compare(b.Position), cmp.Compare(a.index, b.index)) }
	slices.SortFunc(ranks, byPosition)
	next := map[string]time.Time{} // by volume: the date of the following backup
	for i := len(ranks) - 1; i >= 0 && !ranks[i].Position.IsZero(); i-- {
		r := &ranks[i]
		if r.Follows.After(r.TakenAt) {
			r.TakenAt = r.Follows
		}
		if limit, ok := next[r.Volume]; ok && limit.Before(r.TakenAt) {
			r.TakenAt = limit
		}
		next[r.Volume] = r.TakenAt
	}
	slices.SortFunc(ranks, func(a, b ranked) int { return cmp.Or(a.TakenAt.Compare(b.TakenAt), byPosition(a, b)) })
	unsorted := slices.Clone(backups)
	for i, r := range ranks {
		backups[i] = unsorted[r.index]
	}
}
