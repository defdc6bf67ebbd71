package controller

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/internal/base/succession"
	"github.com/gabion-storage/gabion/internal/base/text"
	"github.com/gabion-storage/gabion/server/block"
)

// selection chooses a claim's backup by the claim's name. Wherever the records leave a doubt, it
// refuses: the next backup of a stale or empty volume would become the newest.
type selection struct {
	target     string
	claim      Claim
	before     time.Time // zero: no limit
	clusters   []string  // empty: the only one that has backups of the claim
	ignored    []string  // volumes whose backups do not count
	repository string    // empty: any
	orEmpty    bool      // a claim without backups starts empty
}

// choose returns the backup to restore, or zero if the claim starts empty.
func (s selection) choose(records []BackupRecord) (BackupRecord, error) {
	var ended []BackupRecord // oldest first
	known := 0
	for _, r := range records {
		switch {
		case r.Unreadable && !r.Unrelated:
			return BackupRecord{}, r.unreadableError(s.target)
		case r.Unreadable:
			continue
		case (r.Finished || r.Incomplete) && (s.before.IsZero() || r.TakenAt.Before(s.before)):
			ended = append(ended, r)
		}
		known++
	}
	slices.SortStableFunc(ended, func(a, b BackupRecord) int { return a.TakenAt.Compare(b.TakenAt) })
	switch {
	case known == 0 && !s.orEmpty:
		return BackupRecord{}, s.refuse("has no backup: check %q, or use a class that starts empty, such as one with %s: empty", restoreTargetKey, restoreMissingKey)
	case known == 0 && len(records) > 0:
		return BackupRecord{}, records[0].unreadableError(s.target)
	case known == 0:
		return BackupRecord{}, nil
	case len(ended) == 0:
		return BackupRecord{}, s.refuse("has only backups that are unfinished or not older than %q: see `gabion backup list --volume %s/%s --target %s`",
			restoreBeforeKey, s.claim.Namespace, text.ShellWord(s.claim.Name), s.target)
	}
	volume, err := s.currentVolume(ended)
	if err != nil {
		return BackupRecord{}, err
	}
	ended = slices.DeleteFunc(ended, func(r BackupRecord) bool {
		return r.Volume != volume && (s.isSource(r.Cluster) || slices.Contains(s.ignored, r.Volume))
	})
	return s.newestUsable(ended)
}

func (s selection) isSource(cluster string) bool {
	return len(s.clusters) == 0 || slices.Contains(s.clusters, cluster)
}

// currentVolume returns the id of the one volume that has the claim's current data.
func (s selection) currentVolume(oldestFirst []BackupRecord) (string, error) {
	var backups []succession.Backup
	last := map[string]time.Time{} // by cluster
	for _, r := range oldestFirst {
		backups = append(backups, succession.Backup{ID: r.ID, Volume: r.Volume, Cluster: r.Cluster, TakenAt: r.TakenAt, Origin: r.Origin})
		if !slices.Contains(s.ignored, r.Volume) {
			last[r.Cluster] = r.TakenAt
		}
	}
	clusters := slices.Sorted(maps.Keys(last))
	if len(clusters) == 0 {
		return "", s.refuse("has only backups of the volumes in %q", restoreIgnoreKey)
	}
	if !slices.ContainsFunc(clusters, s.isSource) || len(s.clusters) == 0 && len(clusters) > 1 {
		for i, id := range clusters {
			clusters[i] = fmt.Sprintf("%s (newest %s)", id, stamp(last[id]))
		}
		return "", s.refuse("has backups of the clusters %s: set %q to the ids of those to restore from", strings.Join(clusters, ", "), restoreClusterKey)
	}
	candidates := succession.Of(backups).Candidates(func(v succession.Volume) bool {
		return v.ID != "" && (slices.Contains(s.ignored, v.ID) || !s.isSource(v.Last.Cluster))
	})
	if len(candidates) != 1 {
		return "", s.refuse("has backups of %d volumes that may have its current data: add the ids of the wrong ones to %q: %s",
			len(candidates), restoreIgnoreKey, candidates)
	}
	return candidates[0].ID, nil
}

// newestUsable chooses among the backups of the current volume, and those of other clusters.
func (s selection) newestUsable(oldestFirst []BackupRecord) (BackupRecord, error) {
	newest, err := s.newest(oldestFirst)
	if err == nil && newest.PartialGroup { // all claims of a group must go back to the same moment
		rest := slices.DeleteFunc(slices.Clone(oldestFirst), func(r BackupRecord) bool { return r.PartialGroup })
		own := slices.DeleteFunc(slices.Clone(rest), func(r BackupRecord) bool { return !s.isSource(r.Cluster) })
		if len(own) == 0 || !own[len(own)-1].Grouped {
			return BackupRecord{}, s.refuse("has the newest backup %s, but other volumes of its group have none of that moment, and no whole group directly precedes it: choose a moment with %q",
				newest.ID, restoreBeforeKey)
		}
		if err := s.checkNoOutageSince(own[len(own)-1], oldestFirst); err != nil {
			return BackupRecord{}, err
		}
		newest, err = s.newest(rest)
	}
	if err == nil && newest.Incomplete {
		return BackupRecord{}, s.refuse("has the newest backup %s, which is incomplete: set %s: %q for an older one, or use `gabion backup restore %s NAME --allow-incomplete --target %s`",
			newest.ID, restoreBeforeKey, stamp(newest.TakenAt), newest.ID, s.target)
	}
	return newest, err
}

// newest returns the newest backup of the source clusters.
func (s selection) newest(oldestFirst []BackupRecord) (chosen BackupRecord, err error) {
	for _, r := range oldestFirst {
		if s.isSource(r.Cluster) {
			chosen = r
		}
	}
	// A volume of another cluster may have replaced the chosen one, in which case the class is left
	// over from an earlier disaster.
	seen := map[[2]string]bool{}
	for _, r := range oldestFirst {
		volume := [2]string{r.Cluster, r.Volume}
		follows := r.TakenAt.After(chosen.TakenAt) && (!seen[volume] || r.Origin.RestoredFromVolumeOf(chosen.ID))
		if seen[volume] = true; !s.isSource(r.Cluster) && (follows || r.Origin.RestoredFrom == chosen.ID) {
			return BackupRecord{}, s.refuse("has later backups of cluster %s, which may have replaced %s: add it to %q, or add its volume %s to %q",
				r.Cluster, chosen.Cluster, restoreClusterKey, r.Volume, restoreIgnoreKey)
		}
	}
	return chosen, nil
}

func (s selection) refuse(format string, args ...any) error {
	return fmt.Errorf("%w: claim %s/%s %s", block.ErrPrecondition, s.claim.Namespace, s.claim.Name, fmt.Sprintf(format, args...))
}

func stamp(t time.Time) string { return t.UTC().Format(time.RFC3339Nano) }

// checkNoOutageSince refuses to go back to a whole group if the claim's backups have continued
// without another volume. That may have lasted for weeks, so the user must choose what to give up.
func (s selection) checkNoOutageSince(whole BackupRecord, oldestFirst []BackupRecord) error {
	later := slices.DeleteFunc(slices.Clone(oldestFirst), func(r BackupRecord) bool { return !s.isSource(r.Cluster) || !r.TakenAt.After(whole.TakenAt) })
	if !slices.ContainsFunc(later, func(r BackupRecord) bool { return r.GroupOmits }) {
		return nil
	}
	return s.refuse("has newer backups than an unavailable volume of its group: set %s: %q for the last whole group, or %s: %s for this claim's newest data",
		restoreBeforeKey, stamp(whole.TakenAt.Add(time.Nanosecond)), restoreBackupKey, later[len(later)-1].ID)
}
