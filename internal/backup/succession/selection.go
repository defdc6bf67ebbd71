package succession

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/internal/text"
)

// The StorageClass parameters that a refusal recommends.
const (
	TargetKey  = "restoreTarget"
	BackupKey  = "restoreBackup"
	BeforeKey  = "restoreBefore"
	ClusterKey = "restoreCluster"
	IgnoreKey  = "restoreIgnore"
	MissingKey = "restoreMissing"
)

// Selection chooses a claim's backup by the claim's name. Wherever the records leave a doubt, it
// refuses: the next backup of a stale or empty volume would become the newest.
type Selection struct {
	Target          string
	Namespace, Name string    // of the claim; without a namespace, of a volume
	Before          time.Time // zero: no limit
	Clusters        []string  // empty: the only one that has backups of the claim
	Ignored         []string  // volumes whose backups do not count
	OrEmpty         bool      // a claim without backups starts empty
	// Spelling has the words that a refusal uses in place of a StorageClass's parameters. It may be nil.
	Spelling map[string]string
}

func (s Selection) spell(key string) string { return cmp.Or(s.Spelling[key], key) }

// InTime reports whether Before admits a moment.
func (s Selection) InTime(t time.Time) bool { return s.Before.IsZero() || t.Before(s.Before) }

// Wants reports whether a backup may be of a volume that the selection asks for. The backup itself may be too new.
func (s Selection) Wants(b Backup) bool {
	existed := s.InTime(b.TakenAt) || !b.CreatedAt.IsZero() && s.InTime(b.CreatedAt)
	// Unlike in isSource, a list that is set but empty admits no cluster: it may come from an unset shell variable.
	return b.Unreadable || existed && (s.Clusters == nil || slices.Contains(s.Clusters, b.Cluster)) && !slices.Contains(s.Ignored, b.Volume)
}

// Choose returns the backup to restore, or zero if the claim starts empty. Every error is a refusal.
func (s Selection) Choose(history []Backup) (Backup, error) {
	if i := slices.IndexFunc(history, func(b Backup) bool { return b.Unreadable && !b.Unrelated }); i >= 0 {
		return Backup{}, history[i].UnreadableError(s.Target)
	}
	known := slices.ContainsFunc(history, func(b Backup) bool { return !b.Unreadable })
	tooNew := func(b Backup) bool { return !s.InTime(b.TakenAt) }
	ended := slices.DeleteFunc(endedInOrder(history), tooNew)
	switch {
	case !known && !s.OrEmpty:
		return Backup{}, s.refuse("has no backup: check %q, or use a class that starts empty, such as one with %s: empty", TargetKey, MissingKey)
	case !known && len(history) > 0:
		return Backup{}, history[0].UnreadableError(s.Target)
	case !known:
		return Backup{}, nil
	case len(ended) == 0:
		return Backup{}, s.refuse("has only backups that are unfinished or not older than %q: see %s", s.spell(BeforeKey), s.listing())
	}
	chosen, err := s.among(ended)
	for _, b := range history {
		if err == nil && b.ended() && tooNew(b) && b.Cluster == chosen.Cluster && !b.Position.IsZero() && b.Position.Compare(chosen.Position) < 0 {
			return Backup{}, s.refuse("has backup %s, which is older than %s but dated later, so a clock was wrong and %q cannot choose: set %q to an id from %s",
				b.ID, chosen.ID, s.spell(BeforeKey), s.spell(BackupKey), s.listing())
		}
	}
	return chosen, err
}

// among chooses from the backups that count.
func (s Selection) among(oldestFirst []Backup) (Backup, error) {
	if err := s.checkClusters(oldestFirst); err != nil {
		return Backup{}, err
	}
	volumes := Of(oldestFirst)
	current, err := s.currentVolume(volumes)
	if err != nil {
		return Backup{}, err
	}
	chosen, err := s.newestUsable(slices.DeleteFunc(slices.Clone(oldestFirst), func(b Backup) bool {
		return b.Volume != current.ID || !s.isSource(b.Cluster) || b.FormerClaim != ""
	}))
	if err == nil {
		err = s.checkNotMoved(volumes, current, chosen, oldestFirst)
	}
	if err != nil {
		return Backup{}, err
	}
	return chosen, nil
}

func (s Selection) isSource(cluster string) bool {
	return len(s.Clusters) == 0 || slices.Contains(s.Clusters, cluster)
}

func (s Selection) excludes(v Volume) bool {
	return v.ID != "" && (slices.Contains(s.Ignored, v.ID) || !s.isSource(v.Last.Cluster))
}

// checkClusters refuses unless it is clear which clusters' backups count.
func (s Selection) checkClusters(oldestFirst []Backup) error {
	last := map[string]time.Time{} // by cluster
	for _, b := range oldestFirst {
		if !slices.Contains(s.Ignored, b.Volume) {
			last[b.Cluster] = b.TakenAt
		}
	}
	clusters := slices.Sorted(maps.Keys(last))
	if len(clusters) == 0 {
		return s.refuse("has only backups of the volumes in %q", s.spell(IgnoreKey))
	}
	if !slices.ContainsFunc(clusters, s.isSource) || len(s.Clusters) == 0 && len(clusters) > 1 {
		for i, id := range clusters {
			clusters[i] = fmt.Sprintf("%s (newest %s)", id, stamp(last[id]))
		}
		return s.refuse("has backups of the clusters %s: set %q to the ids of those to restore from", strings.Join(clusters, ", "), s.spell(ClusterKey))
	}
	return nil
}

// currentVolume returns the one volume that has the claim's current data.
func (s Selection) currentVolume(all Volumes) (Volume, error) {
	candidates := all.Candidates(s.excludes)
	if len(candidates) > 1 {
		return Volume{}, s.refuse("has backups of %d volumes that may have its current data: add the ids of the wrong ones to %q: %s",
			len(candidates), s.spell(IgnoreKey), candidates)
	}
	bygone := all.where(func(v Volume) bool { return v.bygone() && !s.excludes(v) })
	if len(candidates) == 0 || candidates[0].Lost || all.replacedBy(bygone...)[candidates[0].ID] {
		return Volume{}, s.refuse("has passed to a volume that has no backup, or is in %q: for older data, set %q to an id from %s", s.spell(IgnoreKey), s.spell(BackupKey), s.listing())
	}
	return candidates[0], nil
}

// newestUsable chooses among the backups of the current volume.
func (s Selection) newestUsable(oldestFirst []Backup) (Backup, error) {
	at := len(oldestFirst) - 1
	newest := oldestFirst[at]
	for at >= 0 && oldestFirst[at].PartialGroup { // all claims of a group must go back to the same moment
		at--
	}
	if newest.PartialGroup && (at < 0 || !oldestFirst[at].Grouped) {
		return Backup{}, s.refuse("has the newest backup %s, but other volumes of its group have none of that moment, and no whole group directly precedes it: choose a moment with %q",
			newest.ID, s.spell(BeforeKey))
	}
	chosen := oldestFirst[at]
	// The backups may have continued without another volume for weeks, so the user must choose.
	if slices.ContainsFunc(oldestFirst[at+1:], func(b Backup) bool { return b.GroupOmits }) {
		return Backup{}, s.refuse("has newer backups than an unavailable volume of its group: set %s: %q for the last whole group, or %s: %s for this claim's newest data",
			s.spell(BeforeKey), stamp(chosen.TakenAt.Add(time.Nanosecond)), s.spell(BackupKey), newest.ID)
	}
	if chosen.Incomplete {
		return Backup{}, s.refuse("has the newest backup %s, which is incomplete: set %s: %q for an older one, or use `gabion backup restore %s NAME --allow-incomplete --target %s`",
			chosen.ID, s.spell(BeforeKey), stamp(chosen.TakenAt), chosen.ID, s.Target)
	}
	return chosen, nil
}

// checkNotMoved refuses if a volume of a cluster that is no source may have replaced the current
// one. The class is then left over from an earlier disaster.
func (s Selection) checkNotMoved(all Volumes, current Volume, chosen Backup, oldestFirst []Backup) error {
	replaced, ancestors := all.replacedBy(current), all.reach(Volumes{current}, Volume.derivesFrom)
	ofCurrent, ofSources := all.descendants(current), all.descendants(all.where(func(v Volume) bool { return s.isSource(v.Last.Cluster) })...)
	seen := map[[2]string]bool{}
	for _, first := range oldestFirst {
		id := first.Volume
		if seen[[2]string{first.Cluster, id}] || s.isSource(first.Cluster) || slices.Contains(s.Ignored, id) || replaced[id] && !replaced[current.ID] {
			continue
		}
		seen[[2]string{first.Cluster, id}] = true
		// Without any descent, dates are the only hint. They can add a refusal, but never end one.
		if ofCurrent[id] || ofSources[id] && !ancestors[id] || first.TakenAt.After(chosen.TakenAt) {
			return s.refuse("has later backups of cluster %s, which may have replaced %s: add it to %q, or add its volume %s to %q",
				first.Cluster, chosen.Cluster, s.spell(ClusterKey), id, s.spell(IgnoreKey))
		}
	}
	return nil
}

func (s Selection) refuse(format string, args ...any) error {
	subject := "claim " + s.Namespace + "/" + s.Name
	if s.Namespace == "" {
		subject = "volume " + text.Quote(s.Name)
	}
	return fmt.Errorf("%s %s", subject, fmt.Sprintf(format, args...))
}

func (s Selection) listing() string {
	return fmt.Sprintf("`gabion backup list --volume %s --target %s`", text.ShellWord(strings.TrimPrefix(s.Namespace+"/"+s.Name, "/")), s.Target)
}

// UnreadableError asks for the target's URL, because the servers delete no unreadable backup from a
// target with a minimum age.
func (b Backup) UnreadableError(target string) error {
	return fmt.Errorf("backup %s is unreadable, and may be the one that is needed: repair it, or remove it with "+
		"`gabion backup delete %[1]s --target URL`, using the URL and the credentials of target %q (%s)", b.ID, target, b.Problem)
}

func stamp(t time.Time) string { return t.UTC().Format(time.RFC3339Nano) }
