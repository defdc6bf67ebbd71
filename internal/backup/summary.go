package backup

import (
	"context"
	"encoding/json"
	"slices"
)

// A summary holds copies of a group's manifests, so that one read replaces many. It decides
// nothing: a copy counts only while the listing shows its manifest unchanged.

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
	if json.Unmarshal(data, &entries) != nil {
		return nil
	}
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
	work := newPipeline(ctx, r.workers)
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
			data, _, err := r.read(ctx, ofGroup[0].group.summary(), maxSummary)
			if err != nil && !isDamage(err) && !isBadSector(err) {
				return err
			}
			found := parseSummary(data, listed)
			for i, id := range ofGroup {
				if described[i] = found[id]; len(ofGroup) < len(ids) {
					described[i].copy = summarized{}
				}
			}
			return nil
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
		if k.copy.Version == "" {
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

// loadChecked is load. If the manifest is damaged, it also removes the summary, whose copy would keep
// the backup finished in listings.
func (r *Repository) loadChecked(ctx context.Context, id backupID) (known, error) {
	k, err := r.load(ctx, id)
	if err == nil && isDamage(k.problem) && r.hasSummaries() {
		_ = r.store.remove(ctx, id.group.summary()) // the credentials may be read-only
	}
	return k, err
}
