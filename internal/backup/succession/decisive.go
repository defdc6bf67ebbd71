package succession

import "slices"

// Decisive reports whether the rest of a claim's history depends on a backup: without it, a restore
// by name might give older data, miss a failover, or be refused. Only a volume's last backup can be.
func Decisive(history []Backup, id string) bool {
	volumes := Of(history)
	at := slices.IndexFunc(volumes, func(v Volume) bool { return v.Last.ID == id })
	if at < 0 {
		return false
	}
	v, cluster := volumes[at], volumes[at].Last.Cluster
	if slices.ContainsFunc(volumes, func(parent Volume) bool { return parent.Last.Cluster != cluster && v.derivesFrom(parent) }) {
		return true
	}
	local := slices.DeleteFunc(endedInOrder(history), func(b Backup) bool { return b.Cluster != cluster || b.FormerClaim != "" })
	Sort(local, func(b Backup) Moment { return Moment{TakenAt: b.TakenAt, Place: b.Place} }) // one log orders all volumes of a cluster
	if len(local) > 1 && local[len(local)-1].ID == id {
		return true
	}
	s := Selection{Clusters: []string{cluster}}
	with, refusal := s.Choose(history)
	without, _ := s.Choose(slices.DeleteFunc(slices.Clone(history), func(b Backup) bool { return b.ID == id }))
	if refusal != nil { // it may resolve the doubt only in favour of the newest volume
		return without.ID != "" && without.Volume != local[len(local)-1].Volume
	}
	return with.ID != id && with.ID != without.ID
}
