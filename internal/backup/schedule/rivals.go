package schedule

import (
	"context"
	"time"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/backup/transfer"
	"github.com/gabion-storage/gabion/internal/base/succession"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// A standby looks for rivals after this time or this many of its intervals, whichever is less.
const (
	rivalSearchEvery     = 5 * time.Minute
	rivalSearchIntervals = 10
)

// rivalSearch looks for other volumes of a standby's claim that may have replaced its source.
type rivalSearch struct {
	samples *backup.Samples         // shared by the standbys of a target
	feeds   map[string]*backup.Feed // by volume
	ranAt   time.Time
	found   error
}

// run updates found, if that is due.
func (s *rivalSearch) run(ctx context.Context, repo *backup.Repository, standby *metapb.Volume, now time.Time) error {
	claim, source := standby.GetClaim().Text(), standby.Standby().GetSourceId()
	every := min(rivalSearchEvery, rivalSearchIntervals*time.Duration(standby.Standby().GetInterval()))
	if claim == "" || standby.Standby().GetApplied() == nil || now.Sub(s.ranAt).Abs() < every {
		return nil
	}
	samples, err := s.samples.OfClaim(ctx, repo, claim, now, every)
	if err != nil {
		return err
	}
	since := time.Unix(0, standby.Standby().GetApplied().GetTakenAt()).Add(-succession.RivalGrace)
	var recent []backup.Backup
	for _, b := range samples {
		if b.VolumeID != source {
			list, err := s.after(ctx, repo, b.VolumeID, since)
			if recent = append(recent, list...); err != nil {
				return err
			}
		}
	}
	if len(recent) > 0 {
		own, err := s.after(ctx, repo, source, since)
		if recent = append(recent, own...); err != nil {
			return err
		}
	}
	s.ranAt, s.found = now, transfer.CheckRivals(standby, recent)
	return nil
}

func (s *rivalSearch) after(ctx context.Context, repo *backup.Repository, volume string, moment time.Time) ([]backup.Backup, error) {
	if s.feeds == nil {
		s.feeds = map[string]*backup.Feed{}
	}
	if s.feeds[volume] == nil {
		s.feeds[volume] = &backup.Feed{VolumeID: volume}
	}
	return s.feeds[volume].After(ctx, repo, moment)
}
