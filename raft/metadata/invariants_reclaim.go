package metadata

func checkReclaim(v *View, vol *volume) error {
	switch {
	case v.level < LevelSpace && (vol.Released || vol.lastBackup().GetGroupId() != ""):
		return broken("volume %q is released, or remembers a group, at level %d", vol.Name, v.level)
	case vol.Released && (!vol.Snapshot || vol.pending() || vol.group() != nil && !vol.madeBySchedule()):
		return broken("%s %q is released, but is no finished snapshot, or belongs to a user's group", kindOf(vol.Volume), vol.Name)
	}
	return nil
}

// reclaimed reports whether a volume may have given up a replica between two states: it is deleted
// or goes with one that is, and its primary was fenced.
func reclaimed(to *View, old, now *volume) bool {
	return to.level >= LevelSpace && (now.awaitsPurge() || to.goesWithSource(now)) &&
		now.grant.GetGeneration() > old.grant.GetGeneration() && !now.grant.GetOpened()
}
