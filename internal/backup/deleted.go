package backup

import (
	"context"
	"encoding/json"
	"time"
)

// deletion is the content of a deleted record. See "Deleted volumes" in FORMAT.md.
type deletion struct {
	At time.Time `json:"deleted_at"`
}

// SetDeletedAt records beside a backup when its volume was deleted. A zero time removes the record.
func (r *Repository) SetDeletedAt(ctx context.Context, id string, at time.Time) error {
	parsed, err := parseID(id)
	if err != nil {
		return err
	}
	key := parsed.record(deletedRecord)
	if at.IsZero() {
		return r.store.remove(ctx, key)
	}
	if _, err := r.writeRecord(ctx, parsed, deletedRecord, deletion{at.UTC()}); err != nil {
		return err
	}
	return r.removeLeftovers(ctx, parsed, key) // the backup may have been deleted meanwhile
}

// readDeletedAt returns zero for a damaged record, so that the volume counts as live.
func (r *Repository) readDeletedAt(ctx context.Context, id backupID) (time.Time, error) {
	data, err := r.readIfIntact(ctx, id.record(deletedRecord), maxRecord)
	var d deletion
	_ = json.Unmarshal(data, &d)
	return d.At, err
}
