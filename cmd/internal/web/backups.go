package web

import (
	"cmp"
	"fmt"
	"net/http"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/raft/view"
)

const maxBackups = 100

// backupsView has the backups of one volume.
type backupsView struct {
	Targets  []string     `json:"targets,omitempty"`  // that were listed
	Awaited  []string     `json:"awaited,omitempty"`  // whose first listing is running
	Problems []string     `json:"problems,omitempty"` // of the others
	Backups  []backupView `json:"backups"`            // the newest, newest first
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

// serveBackups waits only briefly for each target, so that a slow one hides no other's backups.
func (s *site) serveBackups(r *http.Request) (reading[backupsView], error) {
	details, err := s.details.get(r.PathValue("id"))
	return derive(details, func(d detailsView) backupsView {
		own, names := cmp.Or(s.fixedTarget(), d.target), s.targetNames(s.inventory.within(listingTimeout).value())
		if own != "" && !slices.Contains(names, own) {
			names = append(names, own)
		}
		out := backupsView{Backups: []backupView{}}
		for _, name := range names {
			switch l := s.backups.cacheOf(name + "/" + d.ID).within(briefTimeout); {
			case l.gone && name != own: // another target may be undefined, or still without a repository
			case l.Error != "":
				out.Problems = append(out.Problems, fmt.Sprintf("Cannot read target %s: %s", name, l.Error))
			case l.Data == nil:
				out.Awaited = append(out.Awaited, name)
			default:
				out.Targets = append(out.Targets, name)
				out.Backups = append(out.Backups, view.All(func(b catalogRow) backupView { return b.backupView }, l.Data.rows)...)
			}
		}
		slices.SortStableFunc(out.Backups, func(a, b backupView) int { return b.TakenAt.Compare(a.TakenAt) })
		out.Backups, out.Count = head(out.Backups, maxBackups), len(out.Backups)
		return out
	}), err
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
