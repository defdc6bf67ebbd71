package web

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/view"
)

const maxBackups = 100

type backupsView struct {
	Listed  bool         `json:"listed"`  // false: the command has no target
	Backups []backupView `json:"backups"` // the newest, newest first
	Count   int          `json:"count"`
}

type backupView struct {
	ID      string    `json:"id"`
	State   string    `json:"state"`
	TakenAt time.Time `json:"taken_at,omitzero"`
	Data    int64     `json:"data"`
}

// repository opens a backup target at its first use, so that the page starts without it.
type repository struct {
	target backup.Target

	mu     sync.Mutex
	opened *backup.Repository
}

func (r *repository) open(ctx context.Context) (_ *backup.Repository, err error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.opened == nil {
		r.opened, err = backup.Open(ctx, r.target)
	}
	return r.opened, err
}

func (r *repository) reader(volumeID string) reader[backupsView] {
	return func(ctx context.Context) (backupsView, error) {
		if r.target.URL == "" {
			return backupsView{Backups: []backupView{}}, nil
		}
		opened, err := r.open(ctx)
		if err != nil {
			return backupsView{}, err
		}
		all, err := opened.List(ctx, volumeID)
		slices.Reverse(all)
		return backupsView{true, view.All(viewBackup, head(all, maxBackups)), len(all)}, err
	}
}

func viewBackup(b backup.Backup) backupView {
	out := backupView{b.ID, string(b.State), b.TakenAt, b.Data}
	if b.Suspect && b.State == backup.Finished {
		out.State = "suspect"
	}
	return out
}
