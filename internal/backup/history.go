package backup

import (
	"cmp"
	"slices"
	"strings"

	"github.com/gabion-storage/gabion/internal/backup/succession"
)

// Moment returns what orders the backup of a snapshot.
func (s Snapshot) Moment() succession.Moment {
	return succession.Moment{Volume: s.VolumeID, TakenAt: s.TakenAt, Place: s.Place}
}

// Sort orders backups as List does, the oldest first.
func Sort(list []Backup) { succession.Sort(list, Backup.Moment) }

// After returns those of a volume's backups that are newer than one, which the list may lack. They
// follow the unreadable ones, which may be newer too.
func After(list []Backup, known Backup) (newer []Backup) {
	same := func(b Backup) bool { return b.ID == known.ID && b.State != Unreadable }
	if list = slices.Clone(list); !slices.ContainsFunc(list, same) {
		list = append(list, known)
	}
	Sort(list)
	at := slices.IndexFunc(list, same)
	for i, b := range list {
		// The same snapshot may have several backups.
		later := i > at && (b.Position != list[at].Position || !b.TakenAt.Equal(list[at].TakenAt))
		if b.State == Unreadable || later && b.VolumeID == known.VolumeID {
			newer = append(newer, b)
		}
	}
	return newer
}

// VolumesOf groups the finished and incomplete backups of one claim by volume.
func VolumesOf(list []Backup) succession.Volumes {
	history, groups := make([]succession.Backup, len(list)), GroupsIn(list)
	for i, b := range list {
		history[i] = groups.inHistory(b)
	}
	return succession.Of(history)
}

// History selects from a repository's backups those that concern a claim, given as NAMESPACE/NAME,
// and the unreadable ones. The ids of one volume's backups begin alike, so a readable backup can
// show that an unreadable one is of another claim.
func History(list []Backup, claim string) (history []succession.Backup) {
	named := func(b Backup) bool { return b.Claim() == claim || b.FormerClaim == claim }
	volumes := map[string]bool{}
	for _, b := range list {
		if named(b) {
			volumes[b.VolumeID] = true
		}
	}
	// The backup of a snapshot that has outlived its volume records neither a claim nor an origin.
	matches := func(b Backup) bool {
		return named(b) || b.ClaimName == "" && b.CreatedAt.IsZero() && volumes[b.VolumeID]
	}
	ours, others := map[group]bool{}, map[group]bool{}
	for _, b := range list {
		if matches(b) {
			ours[b.group()] = true
		} else if b.State != Unreadable {
			others[b.group()] = true
		}
	}
	groups := GroupsIn(list)
	for _, b := range list {
		if matches(b) || b.State == Unreadable {
			h := groups.inHistory(b)
			h.Unrelated = others[b.group()] && !ours[b.group()]
			history = append(history, h)
		}
	}
	return history
}

// Histories divides backups, the oldest first, by the last name of their volume. The name is empty for an
// unreadable backup of an unknown volume. A volume keeps its name when it loses its claim, so the result
// has no former claims.
func Histories(list []Backup) map[string][]succession.Backup {
	names, namesInGroup := map[string]string{}, map[group]string{}
	for _, b := range list {
		if b.State != Unreadable {
			names[b.VolumeID], namesInGroup[b.group()] = b.VolumeName, b.VolumeName
		}
	}
	histories, groups := map[string][]succession.Backup{}, GroupsIn(list)
	for _, b := range list {
		name := cmp.Or(names[b.VolumeID], namesInGroup[b.group()])
		b.FormerClaim = ""
		histories[name] = append(histories[name], groups.inHistory(b))
	}
	return histories
}

func (g Groups) inHistory(b Backup) succession.Backup {
	return succession.Backup{
		ID: b.ID, Cluster: b.ClusterID, Moment: b.Moment(), Origin: b.Origin,
		Finished: b.State == Finished, Incomplete: b.State == Incomplete, Unreadable: b.State == Unreadable, Problem: b.Problem,
		Grouped: b.GroupID != "", PartialGroup: g.Partial(b), GroupOmits: b.GroupOmitted > 0,
	}
}

func (b Backup) group() group {
	g, _, _ := strings.Cut(b.ID, "-")
	return group(g)
}
