package backup

import (
	"context"
	"maps"
	"slices"
)

// Upgraded is the result of Upgrade.
type Upgraded struct {
	From int `json:"from_format"`
	To   int `json:"format"`
}

// Upgrade converts the repository to the newest format, after which older releases refuse it. It
// neither reads nor writes volume data. Repeating it completes an interrupted call, and restores
// missing links. Progress counts volumes in Offset and Size. Open the repository again afterwards.
func (r *Repository) Upgrade(ctx context.Context, progress ProgressFunc) (Upgraded, error) {
	result := Upgraded{From: r.format, To: newestFormat}
	if r.linked {
		return result, r.linkAll(ctx, progress)
	}
	c, err := parseConfig(r.config)
	if err != nil {
		return result, err
	}
	// This comes first: a backup that the listing then misses cannot finish without its links.
	c.Format, c.ID, c.Upgrading = newestFormat, r.ID(), true
	if err := c.write(ctx, r.store, r.store.put); err != nil {
		return result, err
	}
	next := *r
	next.format = newestFormat
	if err := next.linkAll(ctx, progress); err != nil {
		return result, err
	}
	c.Upgrading = false
	return result, c.write(ctx, r.store, r.store.put)
}

// linkAll writes the missing links, and the summary of every group.
func (r *Repository) linkAll(ctx context.Context, progress ProgressFunc) error {
	listed, err := r.listRecords(ctx, recordRoot)
	if err != nil {
		return err
	}
	present, err := r.listLinks(ctx, lookupRoot, func(backupID) bool { return true })
	if err != nil {
		return err
	}
	groups := map[group]bool{}
	for _, id := range listed.started() {
		groups[id.group] = true
	}
	for i, g := range slices.Sorted(maps.Keys(groups)) {
		report := func() error { return progress.Report(Progress{Offset: int64(i), Size: int64(len(groups))}) }
		if err := r.linkGroup(ctx, g, present, report); err != nil {
			return err
		}
	}
	return nil
}

func (r *Repository) linkGroup(ctx context.Context, g group, present map[string]backupID, report func() error) error {
	all, err := r.catalog(ctx, g.records())
	if err != nil {
		return err
	}
	work := r.newPipeline(ctx)
	defer work.stop()
	for _, k := range all {
		keys := slices.DeleteFunc(r.linksOf(k), func(key string) bool { return present[key] == k.id })
		if err := work.add(func(ctx context.Context) error { return r.link(ctx, keys) }, report); err != nil {
			return err
		}
	}
	if err := work.drain(); err != nil {
		return err
	}
	return r.summarize(ctx, g, all)
}
