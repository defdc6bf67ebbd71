package controller

import (
	"fmt"
	"slices"

	"github.com/gabion-storage/gabion/internal/backup/succession"
	"github.com/gabion-storage/gabion/internal/block"
)

// selection is what a class asks of a restore by the claim's name.
type selection struct {
	succession.Selection
	repository string // empty: any
}

func (s selection) claim() Claim { return Claim{Namespace: s.Namespace, Name: s.Name} }

// choose returns the backup to restore, or zero if the claim starts empty.
func (s selection) choose(records []BackupRecord) (BackupRecord, error) {
	history := make([]succession.Backup, len(records))
	for i, r := range records {
		history[i] = r.inHistory()
	}
	chosen, err := s.Choose(history)
	if err != nil {
		return BackupRecord{}, fmt.Errorf("%w: %v", block.ErrPrecondition, err)
	}
	if i := slices.IndexFunc(records, func(r BackupRecord) bool { return r.ID == chosen.ID }); i >= 0 {
		return records[i], nil
	}
	return BackupRecord{}, nil
}

func (r BackupRecord) inHistory() succession.Backup {
	return succession.Backup{
		ID: r.ID, Cluster: r.Cluster, Moment: succession.Moment{Volume: r.Volume, TakenAt: r.TakenAt, Place: r.Place}, Origin: r.Origin,
		Finished: r.Finished, Incomplete: r.Incomplete, Unreadable: r.Unreadable, Problem: r.Problem, Unrelated: r.Unrelated,
		Grouped: r.Grouped, PartialGroup: r.PartialGroup, GroupOmits: r.GroupOmits,
	}
}
