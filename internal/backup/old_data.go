package backup

import "time"

// This file has the rules for the data of earlier releases. Package succession orders the backups
// that have no position or origin, and Upgrade converts a repository.

// The versions of the format. This package reads and writes both, because a repository keeps its
// version until it is upgraded.
const (
	firstFormat  = 1
	patchFormat  = 2 // adds patches, summaries and the lookup
	newestFormat = patchFormat
)

// hasSummaries reports whether the repository's groups have summaries.
func (r *Repository) hasSummaries() bool { return r.format >= patchFormat }

// hasLookup reports whether new backups get links.
func (r *Repository) hasLookup() bool { return r.format >= patchFormat }

// allLinked reports whether a search can rely on the links.
func (c config) allLinked() bool { return c.Format >= patchFormat && !c.Upgrading }

// mayPatch reports whether a backup may store patches.
func (rec record) mayPatch() bool { return rec.Format >= patchFormat }

// builtOn reports whether a backup has built on this index of its base. Earlier releases record no
// BaseRoot in the first format, because all their processes build the same index there.
func (rec record) builtOn(baseRoot ref) bool {
	return rec.BaseRoot == nil && !rec.mayPatch() || rec.BaseRoot != nil && *rec.BaseRoot == baseRoot
}

// checkpointUnit returns the unit in which a checkpoint states the size of the open shard's index.
func checkpointUnit(format int) int {
	if format < patchFormat {
		return entrySize
	}
	return 1
}

// follows returns the succession.Place.Follows of a new backup: the latest date of the volume's
// backups that have no position and are dated after the new one.
func (s Snapshot) follows(oldestFirst []known) (latest time.Time) {
	for _, k := range oldestFirst {
		if !s.Position.IsZero() && k.Position.IsZero() && k.VolumeID == s.VolumeID && k.TakenAt.After(s.TakenAt) {
			latest = k.TakenAt
		}
	}
	return latest
}

// groupRecordedIn reports whether a backup of the snapshot names its group snapshot, if it has one.
// A backup that omits the group cannot be reused, because the group would stay partial.
func (s Snapshot) groupRecordedIn(k known) bool { return s.GroupID == "" || k.GroupID == s.GroupID }
