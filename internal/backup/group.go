package backup

// Groups indexes the finished backups of group snapshots by the group's id and then the volume's.
// A backup that is not suspect is preferred.
type Groups map[string]map[string]Backup

// GroupsIn indexes a listing of a whole repository.
func GroupsIn(list []Backup) Groups {
	groups := Groups{}
	for _, b := range list {
		if b.GroupID == "" || b.State != Finished {
			continue
		}
		if groups[b.GroupID] == nil {
			groups[b.GroupID] = map[string]Backup{}
		}
		if other, ok := groups[b.GroupID][b.VolumeID]; !ok || other.Suspect {
			groups[b.GroupID][b.VolumeID] = b
		}
	}
	return groups
}

// Partial reports whether a backup is of a group snapshot, and a member has no finished backup.
func (g Groups) Partial(b Backup) bool { return len(g[b.GroupID]) < b.GroupSize }
