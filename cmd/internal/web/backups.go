package web

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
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
	Unchecked bool `json:"unchecked,omitempty"` // the group may be partial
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
			} else if name == own || !errors.Is(errs[i], block.ErrNotFound) { // another target may be undefined, or still without a repository
				out.Problems, err = append(out.Problems, fmt.Sprintf("Cannot read target %s: %v", name, errs[i])), errs[i]
			}
			for _, b := range slices.Backward(lists[i]) {
				out.Backups = append(out.Backups, viewBackup(name, b, nil))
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
	own, names = targetOf(r.GetVolume()), s.targets.names(s.inventory.within(listingTimeout).value())
	if own != "" && !slices.Contains(names, own) {
		names = append(names, own)
	}
	return own, names, nil
}

// viewBackup takes the groups of the whole target, or nil if only one volume was listed.
func viewBackup(target string, b backup.Backup, groups backup.Groups) backupView {
	out := backupView{ID: b.ID, Target: target, State: string(b.State), TakenAt: b.TakenAt, Data: b.Data}
	out.membership = membership{b.GroupName, b.GroupOmitted > 0 || groups != nil && groups.Partial(b)}
	out.Unchecked = groups == nil && b.GroupID != "" && !out.Partial
	if b.Suspect && b.State == backup.Finished {
		out.State = "suspect"
	}
	return out
}
