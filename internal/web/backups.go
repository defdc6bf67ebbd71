package web

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const maxBackups = 100

// backupsView has the backups of one volume.
type backupsView struct {
	Listed   bool         `json:"listed"`   // there are Targets
	Targets  []string     `json:"targets"`  // that were listed
	Problems []string     `json:"problems"` // of the others
	Backups  []backupView `json:"backups"`  // the newest, newest first
	Count    int          `json:"count"`
}

type backupView struct {
	ID      string    `json:"id"`
	Target  string    `json:"target"`
	State   string    `json:"state"`
	TakenAt time.Time `json:"taken_at,omitzero"`
	Data    int64     `json:"data"`
	membership
}

// backupsReader asks all targets at once, so that a broken one hides no other's backups.
func (s *site) backupsReader(id string) reader[backupsView] {
	return func(ctx context.Context) (backupsView, error) {
		own, names, err := s.targetsFor(ctx, id)
		if err != nil {
			return backupsView{}, err
		}
		lists, errs := make([][]backup.Backup, len(names)), make([]error, len(names))
		var listing sync.WaitGroup
		for i, name := range names {
			listing.Go(func() { lists[i], errs[i] = s.targets.list(ctx, name, id) })
		}
		listing.Wait()
		out := backupsView{Targets: []string{}, Problems: []string{}, Backups: []backupView{}}
		for i, name := range names {
			if errs[i] == nil {
				out.Targets = append(out.Targets, name)
			} else if name == own || !unused(errs[i]) {
				out.Problems, err = append(out.Problems, fmt.Sprintf("Cannot read target %s: %v", name, errs[i])), errs[i]
			}
			for _, b := range slices.Backward(lists[i]) {
				out.Backups = append(out.Backups, viewBackup(name, b))
			}
		}
		if out.Listed = len(out.Targets) > 0; !out.Listed {
			return out, err
		}
		slices.SortStableFunc(out.Backups, func(a, b backupView) int { return b.TakenAt.Compare(a.TakenAt) })
		out.Backups, out.Count = head(out.Backups, maxBackups), len(out.Backups)
		return out, nil
	}
}

// targetsFor returns the target that must exist for a volume, if any, and all that may have its
// backups.
func (s *site) targetsFor(ctx context.Context, id string) (own string, names []string, err error) {
	if own = s.targets.fixed(); own != "" {
		return own, []string{own}, nil
	}
	r, err := s.cluster.GetVolume(ctx, &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Id: id}})
	if err != nil {
		return "", nil, err
	}
	own = targetOf(r.GetVolume())
	return own, s.targets.names(append([]*volumeRow{{target: own}}, s.volumes.within(listingPatience).value()...)), nil
}

func viewBackup(target string, b backup.Backup) backupView {
	out := backupView{b.ID, target, string(b.State), b.TakenAt, b.Data, membership{b.GroupName, b.GroupOmitted > 0}}
	if b.Suspect && b.State == backup.Finished {
		out.State = "suspect"
	}
	return out
}
