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

func (r *reporter) report(report backup.Report) error {
	text, err := json.Marshal(report)
	if err != nil {
		return err
	}
	return r.send(&metapb.BackupJobUpdate{Report: text})
}

func (r *reporter) upgraded(result backup.Upgraded, failure error) error {
	text, err := json.Marshal(result)
	if err = cmp.Or(failure, err); err != nil {
		return err
	}
	return r.send(&metapb.BackupJobUpdate{Upgraded: text})
}

// backup sends the result of an operation, even an incomplete one, and returns its error.
func (r *reporter) backup(b backup.Backup, failure error) error {
	if failure != nil && b.Missing == nil {
		return failure
	}
	text, err := json.Marshal(b)
	if err != nil {
		return err
	}
	return cmp.Or(r.send(&metapb.BackupJobUpdate{Backup: text}), failure)
}

// volume is like backup, for a restore.
func (r *reporter) volume(v *metapb.Volume, failure error) error {
	missing := backup.MissingIn(failure)
	if failure != nil && missing == nil {
		return failure
	}
	text, err := json.Marshal(missing)
	if err != nil {
		return err
	}
	return cmp.Or(r.send(&metapb.BackupJobUpdate{Missing: text}), r.send(&metapb.BackupJobUpdate{Volume: v}), failure)
}
