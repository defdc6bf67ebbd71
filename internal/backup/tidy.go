package backup

import (
	"context"
	"maps"
	"slices"
	"strings"
)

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
