package backup

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"strings"
	"time"
	"unique"

	"github.com/gabion-storage/gabion/internal/backup/succession"
)

// Catalog remembers the finished backups of a repository, so that a repeated search costs listings
// and a read for each new backup. The backups that it returns have only their state, place, group,
// schedule and the facts about their volume. It is not safe for concurrent use.
type Catalog struct {
	VolumeID string // empty: all volumes

	repository string
	briefs     map[string]*brief // by id
	unreadable []Backup
	// These index the briefs.
	ofVolume, ofGroup map[string][]*brief
	volumesOf         map[string]map[string]bool // by claim, also a former one
	sample            map[group]*brief
}

// brief is a readable backup. It shares what the backups of a volume or of a group have in common.
type brief struct {
	id             string
	state          State
	chain          backupID
	suspect        bool
	volume, member unique.Handle[Snapshot]
	takenAt        time.Time
	deletedAt      time.Time
	position       succession.Position
}

func briefOf(k known) *brief {
	b := k.public()
	volume := Snapshot{
		ClusterID: b.ClusterID, VolumeID: b.VolumeID, Schedule: b.Schedule, ClaimNamespace: b.ClaimNamespace, ClaimName: b.ClaimName,
		Origin: b.Origin, Place: succession.Place{Follows: b.Follows, FormerClaim: b.FormerClaim},
	}
	member := Snapshot{GroupID: b.GroupID, GroupSize: b.GroupSize, GroupOmitted: b.GroupOmitted}
	return &brief{b.ID, b.State, k.chain(), b.Suspect, unique.Make(volume), unique.Make(member), b.TakenAt, b.DeletedAt, b.Position}
}

func (b *brief) backup() Backup {
	s, member := b.volume.Value(), b.member.Value()
	s.TakenAt, s.Position, s.GroupID, s.GroupSize, s.GroupOmitted = b.takenAt, b.position, member.GroupID, member.GroupSize, member.GroupOmitted
	return Backup{ID: b.id, State: b.state, Snapshot: s, Suspect: b.suspect, DeletedAt: b.deletedAt}
}

// catalogBatch bounds the whole records that Refresh holds at once.
const catalogBatch = 1000

// Refresh brings the catalog up to date. It calls progress, which may be nil, after each batch of
// records. After an error the catalog is unchanged.
func (c *Catalog) Refresh(ctx context.Context, r *Repository, progress func()) error {
	prefix := recordRoot
	if c.VolumeID != "" {
		prefix = groupOf(c.VolumeID).records()
	}
	listed, err := r.listRecords(ctx, prefix)
	if err != nil {
		return err
	}
	next := Catalog{VolumeID: c.VolumeID, repository: r.ID(), briefs: map[string]*brief{}}
	unread := slices.DeleteFunc(listed.started(), func(id backupID) bool {
		b := c.briefs[id.String()]
		if b == nil || b.state != Finished || c.repository != next.repository || !listed.has(id, manifestRecord) ||
			b.suspect != listed.has(b.chain, suspectRecord) || b.deletedAt.IsZero() == listed.has(id, deletedRecord) {
			return false
		}
		next.briefs[b.id] = b
		return true
	})
	for batch := range slices.Chunk(unread, catalogBatch) {
		read, err := r.describeAll(ctx, listed, batch)
		if err != nil {
			return err
		}
		for _, k := range read {
			if b := k.public(); b.State == Unreadable {
				next.unreadable = append(next.unreadable, b)
			} else {
				next.briefs[b.ID] = briefOf(k)
			}
		}
		if progress != nil {
			progress()
		}
	}
	next.index()
	*c = next
	return nil
}

func (c *Catalog) index() {
	c.ofVolume, c.ofGroup, c.volumesOf, c.sample = map[string][]*brief{}, map[string][]*brief{}, map[string]map[string]bool{}, map[group]*brief{}
	for _, entry := range c.briefs {
		b := entry.backup()
		c.ofVolume[b.VolumeID], c.sample[b.group()] = append(c.ofVolume[b.VolumeID], entry), entry
		if b.GroupID != "" {
			c.ofGroup[b.GroupID] = append(c.ofGroup[b.GroupID], entry)
		}
		if claim := cmp.Or(b.Claim(), b.FormerClaim); claim != "" {
			if c.volumesOf[claim] == nil {
				c.volumesOf[claim] = map[string]bool{}
			}
			c.volumesOf[claim][b.VolumeID] = true
		}
	}
}

// Volumes returns the ids of the volumes that have a readable backup, in order.
func (c *Catalog) Volumes() []string { return slices.Sorted(maps.Keys(c.ofVolume)) }

// OfVolume returns a volume's backups and all unreadable ones, the oldest first.
func (c *Catalog) OfVolume(id string) []Backup { return c.list(slices.Clone(c.ofVolume[id])) }

// History returns what the function History would for a listing of the whole repository.
func (c *Catalog) History(claim string) []succession.Backup {
	needed := map[*brief]bool{}
	for volume := range c.volumesOf[claim] {
		for _, b := range c.ofVolume[volume] {
			needed[b] = true
			for _, member := range c.ofGroup[b.member.Value().GroupID] {
				needed[member] = true
			}
		}
	}
	for _, b := range c.unreadable {
		if sample := c.sample[b.group()]; sample != nil {
			needed[sample] = true
		}
	}
	return History(c.list(slices.Collect(maps.Keys(needed))), claim)
}

// lacks reports whether a whole repository had no backup that may be of a claim, at the last Refresh.
// c may be nil.
func (c *Catalog) lacks(r *Repository, claim string) bool {
	return c != nil && c.repository == r.ID() && c.VolumeID == "" && len(c.unreadable) == 0 && strings.Contains(claim, "/") && c.volumesOf[claim] == nil
}

// Clone returns a catalog that shares no mutable state with c.
func (c *Catalog) Clone() *Catalog {
	clone := &Catalog{VolumeID: c.VolumeID, repository: c.repository, briefs: maps.Clone(c.briefs), unreadable: c.unreadable}
	clone.index()
	return clone
}

// Forget drops a backup that the caller has deleted.
func (c *Catalog) Forget(id string) {
	gone := c.briefs[id]
	if gone == nil {
		return
	}
	b, is := gone.backup(), func(other *brief) bool { return other == gone }
	c.ofVolume[b.VolumeID], c.ofGroup[b.GroupID] = slices.DeleteFunc(c.ofVolume[b.VolumeID], is), slices.DeleteFunc(c.ofGroup[b.GroupID], is)
	delete(c.briefs, id)
}

// list reorders its argument.
func (c *Catalog) list(briefs []*brief) []Backup {
	slices.SortFunc(briefs, func(a, b *brief) int { return strings.Compare(a.id, b.id) })
	list := append(make([]Backup, 0, len(c.unreadable)+len(briefs)), c.unreadable...)
	for _, b := range briefs {
		list = append(list, b.backup())
	}
	Sort(list)
	return list
}
