package schedule

import (
	"context"
	"errors"
	"log/slog"
	"maps"
	"slices"
	"sync/atomic"
	"time"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/backup/jobs"
	"github.com/gabion-storage/gabion/server/backup/targets"
)

// The pause after a survey is surveyPauseRatio times its duration, within these limits. While the
// metadata does not change, it is at least idleSurveyPause.
const (
	surveyPauseRatio = 100
	minSurveyPause   = 5 * time.Second
	idleSurveyPause  = 5 * time.Minute
	maxSurveyPause   = 15 * time.Minute
)

// Surveyor lists the targets on the leader. It finds what could not be restored, and expires the
// backups of purged volumes. See "The survey" in SCHEDULES.md.
type Surveyor struct {
	View    func() *metadata.View
	Targets func() (targets.Set, error)
	Clock   func() time.Time
	Log     *slog.Logger

	findings atomic.Pointer[[]*metapb.BackupFinding]

	// Only Run uses these.
	catalogs map[string]*backup.Catalog // by target
	index    uint64                     // of the state that the last survey saw; 0 if it deleted backups
	endedAt  time.Time
	pause    time.Duration
}

// Findings returns those of the last survey in this term. The caller must not change them.
func (s *Surveyor) Findings() []*metapb.BackupFinding {
	if list := s.findings.Load(); list != nil {
		return *list
	}
	return nil
}

// Run surveys until ctx ends. The caller ends ctx when this server loses the leadership.
func (s *Surveyor) Run(ctx context.Context) {
	wait.Every(ctx, roundEvery, func() { s.round(ctx) })
	s.findings.Store(nil)
	s.catalogs, s.endedAt = nil, time.Time{}
}

// round makes a survey if one is due.
func (s *Surveyor) round(ctx context.Context) {
	v, began := s.View(), s.Clock() // the view precedes the listings, so they have all backups that it knows
	if since := began.Sub(s.endedAt).Abs(); since < s.pause || v.Index() == s.index && since < idleSurveyPause {
		return
	}
	open := s.refresh(ctx)
	s.findings.Store(new(inspection{v, s.catalogs, s.Clock(), s.Findings()}.findings()))
	s.index, s.pause = v.Index(), min(max(surveyPauseRatio*s.Clock().Sub(began), minSurveyPause), maxSurveyPause)
	for _, target := range open {
		deleted, err := s.expirePurged(ctx, target)
		if deleted > 0 {
			s.index = 0
		}
		if err != nil && ctx.Err() == nil {
			s.Log.Warn("cannot delete the backups of a purged volume; will retry", "target", target.Name, "err", err)
		}
	}
	s.endedAt = s.Clock()
}

// refresh updates the catalogs, and returns the targets that it has listed. Any other keeps its last
// catalog, since its jobs report why it cannot be read.
func (s *Surveyor) refresh(ctx context.Context) (open []jobs.Target) {
	set, err := s.Targets()
	if err != nil { // the server reports it
		return nil
	}
	catalogs := map[string]*backup.Catalog{}
	for _, name := range slices.Sorted(maps.Keys(set)) {
		if catalogs[name] = s.catalogs[name]; catalogs[name] == nil {
			catalogs[name] = new(backup.Catalog)
		}
		err := jobs.Watch(ctx, name, func(ctx context.Context, progress func()) error {
			target, err := jobs.Open(ctx, s.Targets, name, backup.Open)
			if err == nil {
				err = catalogs[name].Refresh(ctx, target.Repository, progress)
			}
			if err == nil {
				open = append(open, target)
			}
			return err
		})
		if err != nil && !errors.Is(err, block.ErrNotFound) { // the first backup starts the repository
			s.Log.Debug("cannot list the backups of a target", "target", name, "err", err)
		}
	}
	s.catalogs = catalogs
	return open
}
