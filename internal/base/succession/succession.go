// Package succession decides which of the volumes that record one claim has its current data; see
// DESIGN.md.
package succession

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/internal/base/text"
)

// Origin is what a backup records about the beginning of its volume. Earlier releases record none.
type Origin struct {
	CreatedAt    time.Time `json:"volume_created_at,omitzero"`
	RestoredFrom string    `json:"restored_from,omitempty"` // a backup's id
	ClonedFrom   string    `json:"cloned_from,omitempty"`   // a volume's id
}

// Backup is a finished or incomplete backup.
type Backup struct {
	ID, Volume, Cluster string
	TakenAt             time.Time
	Origin
}

// Volume is what its backups say about a volume.
type Volume struct {
	ID string
	Origin
	First, Last Backup
}

// Volumes is all volumes of one claim.
type Volumes []Volume

// Of groups a claim's backups by volume, in the order of their first backups.
func Of(backups []Backup) (volumes Volumes) {
	for _, b := range slices.SortedStableFunc(slices.Values(backups), func(a, b Backup) int { return a.TakenAt.Compare(b.TakenAt) }) {
		at := volumes.index(b.Volume)
		if at < 0 {
			at, volumes = len(volumes), append(volumes, Volume{ID: b.Volume, First: b})
		}
		volumes[at].Last, volumes[at].Origin = b, cmp.Or(b.Origin, volumes[at].Origin)
	}
	return volumes
}

func (all Volumes) index(id string) int {
	return slices.IndexFunc(all, func(v Volume) bool { return v.ID == id })
}

// Candidates returns the volumes that may have the claim's current data. excluded may be nil.
func (all Volumes) Candidates(excluded func(Volume) bool) (candidates Volumes) {
	if excluded == nil {
		excluded = func(Volume) bool { return false }
	}
	counted := slices.DeleteFunc(slices.Clone(all), excluded)
	replaced := map[string]bool{}
	for pending := slices.Clone(counted); len(pending) > 0; pending = pending[1:] {
		for _, old := range all {
			if v := pending[0]; !replaced[old.ID] && (all.replaces(v, old) || excluded(old) && v.derivesFrom(old)) {
				replaced[old.ID], pending = true, append(pending, old)
			}
		}
	}
	if candidates = slices.DeleteFunc(slices.Clone(counted), func(v Volume) bool { return replaced[v.ID] }); len(candidates) == 0 {
		return counted // the records contradict each other
	}
	return candidates
}

func (all Volumes) replaces(v, old Volume) bool {
	if v.ID == old.ID {
		return false
	}
	return v.RestoredFrom == old.Last.ID ||
		v.Last.Cluster == old.Last.Cluster && old.Last.TakenAt.Before(v.CreatedAt) && slices.ContainsFunc(all, v.derivesFrom)
}

// RestoredFromVolumeOf reports whether the volume was restored from any backup of the volume that
// has the given one.
func (o Origin) RestoredFromVolumeOf(backupID string) bool {
	ours, _, _ := strings.Cut(o.RestoredFrom, "-")
	theirs, _, _ := strings.Cut(backupID, "-")
	return ours != "" && ours == theirs
}

func (v Volume) derivesFrom(parent Volume) bool {
	return v.ID != parent.ID && (v.RestoredFromVolumeOf(parent.Last.ID) || v.ClonedFrom != "" && v.ClonedFrom == parent.ID)
}

// RivalGrace is how long a standby's source must go on alone before a younger volume ceases to be
// its rival. It exceeds the period of daily backups.
const RivalGrace = 25 * time.Hour

// Rivals returns the volumes that may have taken the claim over from a standby's source.
func (all Volumes) Rivals(sourceID string) Volumes {
	at := all.index(sourceID)
	if at < 0 {
		return all
	}
	source := all[at]
	return slices.DeleteFunc(slices.Clone(all), func(v Volume) bool {
		since := source.Last.TakenAt
		if v.derivesFrom(source) || !source.derivesFrom(v) && v.began().After(source.began()) {
			since = since.Add(-RivalGrace)
		}
		return !v.Last.TakenAt.After(since)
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
		case v.RestoredFrom != "":
			origin = "restored from " + v.RestoredFrom
		case v.ClonedFrom != "":
			origin = "a clone"
		case !v.CreatedAt.IsZero():
			origin = "created empty"
		}
		parts = append(parts, fmt.Sprintf("%s (%s, backups from %s to %s)", v.ID, origin, stamp(v.First), stamp(v.Last)))
	}
	return text.FirstFew(parts, described)
}

func stamp(b Backup) string { return b.TakenAt.UTC().Format(time.RFC3339) }
