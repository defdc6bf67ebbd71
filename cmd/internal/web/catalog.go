package web

import (
	"cmp"
	"context"
	"fmt"
	"net/http"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
)

// catalogView is a page of all backups in one target, also those of deleted volumes and of other
// clusters.
type catalogView struct {
	pageView[catalogRow]
	Target   string    `json:"target"`
	Targets  []string  `json:"targets"`
	ListedAt time.Time `json:"listed_at,omitzero"` // zero: no listing has succeeded yet
}

type catalogRow struct {
	backupView
	VolumeID string `json:"volume_id"`
	Volume   string `json:"volume"`
	Claim    string `json:"claim"`
	Exists   bool   `json:"exists"` // the volume is known to be in this cluster

	text string // see searchable
}

func (s *site) catalogReader(target string) reader[[]catalogRow] {
	return func(ctx context.Context) (rows []catalogRow, err error) {
		all, err := s.targets.list(ctx, target, "")
		groups := backup.GroupsIn(all)
		for _, b := range slices.Backward(all) {
			row := catalogRow{backupView: viewBackup(target, b, groups), VolumeID: b.VolumeID, Volume: b.VolumeName, Claim: b.Claim()}
			row.text = searchable(row.Volume, row.Claim, row.Group, row.State)
			rows = append(rows, row)
		}
		return rows, err
	}
}

// serveCatalog always has data, so that the user can leave a target that is slow or broken.
func (s *site) serveCatalog(r *http.Request) (reading[catalogView], error) {
	q, err := parseSearch(r.URL.Query())
	if err != nil {
		return reading[catalogView]{}, err
	}
	known := s.inventory.within(listingTimeout).value()
	out := catalogView{Targets: s.targets.names(known)}
	out.Target = cmp.Or(r.URL.Query().Get("target"), out.Targets[0])
	var listing reading[[]catalogRow]
	if slices.Contains(out.Targets, out.Target) {
		listing = s.catalogs.cacheOf(out.Target).within(listingTimeout)
	} else { // such as an old bookmark
		listing.Error = fmt.Sprintf("%v: the page knows no target %.70q", block.ErrNotFound, out.Target)
	}
	out.ListedAt = listing.ReadAt
	out.pageView = find(listing.value(), q.page, func(b catalogRow) bool { return q.matches(b.text, b.ID) })
	for i, row := range out.Rows {
		out.Rows[i].Exists = known.live[row.VolumeID]
	}
	return reading[catalogView]{Data: &out, ReadAt: listing.ReadAt, Error: listing.Error}, nil
}
