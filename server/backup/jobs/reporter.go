package jobs

import (
	"cmp"
	"context"
	"encoding/json"
	"sync"
	"time"

	"golang.org/x/time/rate"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// progressEvery is the least time between two updates of a job's progress.
const progressEvery = 100 * time.Millisecond

// reporter sends the updates of one job, and holds it to the server's rate.
type reporter struct {
	deliver Send
	limiter *rate.Limiter // nil: no limit

	mu    sync.Mutex
	dueAt time.Time
}

func (r *reporter) send(u *metapb.BackupJobUpdate) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.deliver(u)
}

// due reports whether it is time for an update of the progress.
func (r *reporter) due() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	now := time.Now()
	if now.Before(r.dueAt) {
		return false
	}
	r.dueAt = now.Add(progressEvery)
	return true
}

// progress returns the job's ProgressFunc. An operation starts no further chunks while that waits.
func (r *reporter) progress(ctx context.Context) backup.ProgressFunc {
	var paid backup.Progress
	return func(p backup.Progress) error {
		if p.ID != paid.ID || p.Data < paid.Data { // the job has begun another operation
			paid = backup.Progress{ID: p.ID}
		}
		for r.limiter != nil && paid.Data < p.Data {
			n := min(p.Data-paid.Data, MinRate)
			if err := r.limiter.WaitN(ctx, int(n)); err != nil {
				return err
			}
			paid.Data += n
		}
		if !r.due() {
			return nil
		}
		return r.send(&metapb.BackupJobUpdate{Progress: &metapb.BackupJobUpdate_Progress{BackupId: p.ID, Offset: p.Offset, Size: p.Size, Data: p.Data, Stored: p.Stored}})
	}
}

func (r *reporter) notice(text string) {
	_ = r.send(&metapb.BackupJobUpdate{Notice: text}) // a broken stream also ends the job's context
}

func (r *reporter) freed(f backup.Freed) error {
	return r.send(&metapb.BackupJobUpdate{Freed: &metapb.BackupJobUpdate_Freed{Objects: f.Objects, Bytes: f.Bytes}})
}

// encoded sends an update, and first stores a result as JSON in one of its fields.
func (r *reporter) encoded(u *metapb.BackupJobUpdate, field *[]byte, result any) (err error) {
	if *field, err = json.Marshal(result); err != nil {
		return err
	}
	return r.send(u)
}

// report sends the result of a verification, even a failed one, and returns its error.
func (r *reporter) report(report backup.Report, failure error) error {
	var u metapb.BackupJobUpdate
	return cmp.Or(r.encoded(&u, &u.Report, report), failure)
}

func (r *reporter) upgraded(result backup.Upgraded, failure error) error {
	if u := new(metapb.BackupJobUpdate); failure == nil {
		return r.encoded(u, &u.Upgraded, result)
	}
	return failure
}

// backup sends the result of an operation, even an incomplete one, and returns its error.
func (r *reporter) backup(b backup.Backup, failure error) error {
	if u := new(metapb.BackupJobUpdate); failure == nil || b.Missing != nil {
		return cmp.Or(r.encoded(u, &u.Backup, b), failure)
	}
	return failure
}

// volume is like backup, for a restore.
func (r *reporter) volume(v *metapb.Volume, failure error) error {
	if u, missing := new(metapb.BackupJobUpdate), backup.MissingIn(failure); failure == nil || missing != nil {
		return cmp.Or(r.encoded(u, &u.Missing, missing), r.send(&metapb.BackupJobUpdate{Volume: v}), failure)
	}
	return failure
}
