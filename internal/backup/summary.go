package backup

import (
	"cmp"
	"context"
	"encoding/json"
	"slices"
)

// A summary holds copies of a group's manifests, so that one read replaces many. A copy counts only
// while the listing shows its manifest unchanged, or if the manifest is damaged.

const (
	maxSummary = 8 << 20
	// leastSummarized is the number of manifests from which a summary saves requests.
	leastSummarized = 2
)

// summarized is an entry of a summary.
type summarized struct {
	ID       string          `json:"id"`
	Version  string          `json:"version"` // of the manifest's object
	Manifest json.RawMessage `json:"manifest"`
}

// parseSummary returns the backups whose manifest is listed as it was copied. Damage only costs
// requests, so it is no error.
func parseSummary(data []byte, listed recordSet) map[backupID]known {
	var entries []summarized
	_ = json.Unmarshal(data, &entries) // the loop checks each entry
	found := map[backupID]known{}
	for _, e := range entries {
		id, err := parseID(e.ID)
		if err != nil || e.Version == "" || e.Version != listed.version(id, manifestRecord) {
			continue
		}
		if rec, err := parseRecord(id, manifestRecord, e.Manifest); err == nil {
			found[id] = known{record: rec, id: id, state: Finished, copy: e, copied: true}
		}
	}
	return found
}

// describeFromSummaries fills in all[i] for each ids[i] that a summary describes. The ids are sorted.
func (r *Repository) describeFromSummaries(ctx context.Context, listed recordSet, ids []backupID, all []known) error {
	work := r.newPipeline(ctx)
	defer work.stop()
	for first, end := 0, 0; first < len(ids) && r.hasSummaries(); first = end {
		for end < len(ids) && ids[end].group == ids[first].group {
			end++
		}
		if end-first < leastSummarized {
			continue
		}
		ofGroup, described := ids[first:end], all[first:end]
		err := work.add(func(ctx context.Context) error {
			data, err := r.readSummary(ctx, ofGroup[0].group)
			found := parseSummary(data, listed)
			for i, id := range ofGroup {
				if described[i] = found[id]; len(ofGroup) < len(ids) {
					described[i].copy = summarized{}
				}
			}
			return err
		}, nil)
		if err != nil {
			return err
		}
	}
	return work.drain()
}

// summarize brings a group's summary up to date with its catalog. The newest backups come first, in
// case that not all fit.
func (r *Repository) summarize(ctx context.Context, g group, oldestFirst []known) error {
	var entries []summarized
	size, outdated := 0, false
	for _, k := range slices.Backward(oldestFirst) {
		if k.copy.Manifest == nil {
			continue
		}
		if size += len(k.copy.Manifest) + len(k.copy.Version) + 100; size > maxSummary {
			break
		}
		entries, outdated = append(entries, k.copy), outdated || !k.copied
	}
	if !r.hasSummaries() || !outdated {
		return nil
	}
	data, err := json.Marshal(entries)
	if err == nil {
		_, err = r.write(ctx, g.summary(), data)
	}
	return err
}

// restoreManifest replaces a missing or damaged manifest by its copy in the summary, and returns the
// copy. Without a copy, it returns the damage.
func (r *Repository) restoreManifest(ctx context.Context, id backupID, damage error) ([]byte, error) {
	data, err := r.readSummary(ctx, id.group)
	var entries []summarized
	_ = json.Unmarshal(data, &entries) // a damaged summary has no entries
	i := slices.IndexFunc(entries, func(e summarized) bool { return e.ID == id.String() })
	if i < 0 {
		return nil, cmp.Or(err, damage)
	}
	if alive, err := exists(ctx, r.store, id.record(startRecord)); !alive {
		return nil, cmp.Or(err, damage)
	}
	_, _ = r.write(ctx, id.record(manifestRecord), entries[i].Manifest) // the credentials may be read-only
	return entries[i].Manifest, nil
}

// readSummary returns nil if the summary is missing or damaged.
func (r *Repository) readSummary(ctx context.Context, g group) ([]byte, error) {
	if !r.hasSummaries() {
		return nil, nil
	}
	return r.readIfIntact(ctx, g.summary(), maxSummary)
}
