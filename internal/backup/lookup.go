package backup

import (
	"context"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"
)

// The lookup leads from a name to the groups that have backups with it. Each backup has an empty
// object, its link, below each of its terms. See "The lookup" in FORMAT.md.

// term is something by which backups are found.
type term string

// unknownTerm is that of the backups that were unreadable when the repository was upgraded.
const unknownTerm term = "unknown"

func nameTerm(name string) term        { return term("name:" + name) }
func groupSnapshotTerm(id string) term { return term("group:" + id) }

func (k known) terms() (terms []term) {
	if k.state == Unreadable {
		return []term{unknownTerm}
	}
	for _, name := range []string{k.VolumeName, k.Claim(), k.FormerClaim} {
		if name != "" {
			terms = append(terms, nameTerm(name))
		}
	}
	if k.GroupID != "" {
		terms = append(terms, groupSnapshotTerm(k.GroupID))
	}
	slices.Sort(terms)
	return slices.Compact(terms)
}

func (r *Repository) linkDir(t term) string {
	hash := r.codec.digest([]byte(t))
	return fmt.Sprintf("%s%x/", lookupRoot, hash[:16])
}

// linksOf returns the keys of a backup's links.
func (r *Repository) linksOf(k known) (keys []string) {
	if !r.hasLookup() || k.state == "" {
		return nil
	}
	for _, t := range k.terms() {
		keys = append(keys, r.linkDir(t)+k.id.String())
	}
	return keys
}

func (r *Repository) link(ctx context.Context, keys []string) error {
	for _, key := range keys {
		if _, err := r.write(ctx, key, nil); err != nil {
			return err
		}
	}
	return nil
}

var linkPattern = regexp.MustCompile(`^lookup/[0-9a-f]{32}/([0-9a-f]{8}-[0-9a-f]{16})(~[0-9]+)?$`)

// listLinks returns the links below a prefix and their temporary files, each with its backup.
func (r *Repository) listLinks(ctx context.Context, prefix string, keep func(backupID) bool) (map[string]backupID, error) {
	links := map[string]backupID{}
	for o, err := range relist(ctx, r.store, prefix) {
		if err != nil {
			return nil, err
		}
		if m := linkPattern.FindStringSubmatch(o.key); m != nil {
			if id, _ := parseID(m[1]); keep(id) { // the pattern admits only valid ids
				links[o.key] = id
			}
		}
	}
	return links, nil
}

// Search returns all backups of the volumes that have had a name, an id or a claim, and of the other
// members of their group snapshots. The order is that of List. It may return other backups too.
func (r *Repository) Search(ctx context.Context, name string) ([]Backup, error) {
	return r.SearchWith(ctx, name, nil)
}

// SearchWith is Search, but a recent catalog saves it a full listing for a claim without backups. The
// catalog may be nil.
func (r *Repository) SearchWith(ctx context.Context, name string, recent *Catalog) ([]Backup, error) {
	if !r.linked || name == "" {
		return r.List(ctx, "")
	}
	s := search{r: r, loaded: map[group]bool{}}
	err := s.load(ctx, groupOf(name))
	for _, t := range []term{nameTerm(name), unknownTerm} {
		if err == nil {
			err = s.follow(ctx, t)
		}
	}
	if err == nil {
		err = s.addMembers(ctx)
	}
	if err != nil {
		return nil, err
	}
	// An absence may lead to an empty volume, so links alone must not prove it: a rule may have
	// expired old ones. They do prove it for the backups that are newer than the catalog.
	named := func(k known) bool { return k.VolumeID == name || slices.Contains(k.terms(), nameTerm(name)) }
	if !slices.ContainsFunc(s.found, named) && !recent.lacks(r, name) {
		return r.List(ctx, "")
	}
	sortKnown(s.found)
	return public(s.found), nil
}

// search is one call of Search.
type search struct {
	r      *Repository
	loaded map[group]bool
	found  []known
}

func (s *search) load(ctx context.Context, g group) error {
	if s.loaded[g] {
		return nil
	}
	all, err := s.r.catalog(ctx, g.records())
	s.loaded[g], s.found = true, append(s.found, all...)
	return err
}

func (s *search) follow(ctx context.Context, t term) error {
	links, err := s.r.listLinks(ctx, s.r.linkDir(t), func(id backupID) bool { return !s.loaded[id.group] })
	for _, key := range slices.Sorted(maps.Keys(links)) {
		if err == nil {
			err = s.load(ctx, links[key].group)
		}
	}
	return err
}

// addMembers looks up only the group snapshots that still appear partial. The first one usually
// leads to the members of all.
func (s *search) addMembers(ctx context.Context) error {
	own, asked := public(s.found), map[string]bool{}
	groups := GroupsIn(own)
	for _, b := range slices.Backward(own) {
		if !groups.Partial(b) || asked[b.GroupID] {
			continue
		}
		asked[b.GroupID] = true
		before := len(s.found)
		if err := s.follow(ctx, groupSnapshotTerm(b.GroupID)); err != nil {
			return err
		}
		if len(s.found) > before {
			groups = GroupsIn(public(s.found))
		}
	}
	return nil
}

// tidyEmptyGroup removes the summary of a group without backups, and the links that killed
// processes have left. It looks for those beside the links of the last backup, unless that is zero.
func (r *Repository) tidyEmptyGroup(ctx context.Context, g group, last known) error {
	if !r.hasSummaries() && !r.hasLookup() {
		return nil
	}
	summaries := map[string]bool{} // with temporary files
	for o, err := range relist(ctx, r.store, g.records()) {
		if n, _ := parseKey(o.key); err != nil || n.record == startRecord {
			return err
		}
		if key, _, _ := strings.Cut(o.key, temporaryMark); key == g.summary() {
			summaries[o.key] = true
		}
	}
	dirs := []string{lookupRoot}
	if last.state == Finished || last.state == Unfinished {
		dirs = []string{r.linkDir(unknownTerm)}
		for _, t := range last.terms() {
			dirs = append(dirs, r.linkDir(t))
		}
	}
	for _, dir := range dirs {
		links, err := r.listLinks(ctx, dir, func(id backupID) bool { return id.group == g })
		if err != nil {
			return err
		}
		for _, key := range slices.Sorted(maps.Keys(links)) {
			if err := r.removeLeftovers(ctx, links[key], key); err != nil {
				return err
			}
		}
	}
	return r.removeAll(ctx, slices.Sorted(maps.Keys(summaries)))
}
