package web

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/backup/remote"
	"github.com/gabion-storage/gabion/internal/view"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const maxBackups = 100

type backupsView struct {
	Listed  bool         `json:"listed"`  // false: neither the command nor the volume has a target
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
	cluster metapb.MetadataClient
	target  backup.Target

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
		all, listed, err := r.list(ctx, volumeID)
		slices.Reverse(all)
		return backupsView{listed, view.All(viewBackup, head(all, maxBackups)), len(all)}, err
	}
}

// list uses the command's target, or else that of the volume's schedule.
func (r *repository) list(ctx context.Context, volumeID string) (all []backup.Backup, listed bool, err error) {
	if r.target.URL != "" {
		opened, err := r.open(ctx)
		if err == nil {
			all, err = opened.List(ctx, volumeID)
		}
		return all, true, err
	}
	v, err := r.cluster.GetVolume(ctx, &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Id: volumeID}})
	policy := v.GetVolume().GetPolicy()
	if policy.GetBackupSchedule() == "" {
		return nil, false, err
	}
	target := remote.Target{API: r.cluster, Name: cmp.Or(policy.GetBackupTarget(), metapb.DefaultBackupTarget)}
	all, err = target.Find(ctx, remote.VolumeIDPrefix+volumeID)
	return all, true, err
}

func viewBackup(b backup.Backup) backupView {
	out := backupView{b.ID, string(b.State), b.TakenAt, b.Data}
	if b.Suspect && b.State == backup.Finished {
		out.State = "suspect"
	}
	return out
}
