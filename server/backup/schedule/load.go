package schedule

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/backup/succession"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/backup/jobs"
	"github.com/gabion-storage/gabion/server/backup/transfer"
)

// retry is the history of a failed restore. It is not replicated, so a new leader tries at once.
type retry struct {
	attempts  uint32
	failedAt  time.Time
	overwrite string // as in job
}

// dueRestores returns the restores that the cluster must begin or resume, and forgets the failures
// of all that no longer exist.
func (r *runner) dueRestores(v *metadata.View, now time.Time) (due []dueJob) {
	retries := map[string]retry{}
	for vol := range v.Loading() {
		if load := vol.GetLoad(); load.GetBackup() == "" || load.GetSuspended() || load.GetPermanent() || vol.GetRecovery() != nil {
			continue
		}
		since := time.Unix(0, vol.GetCreatedAt())
		earlier, failed := r.retries[vol.GetId()]
		if failed = failed && earlier.overwrite == vol.GetOverwrite().GetSnapshotId(); failed {
			retries[vol.GetId()], since = earlier, earlier.failedAt.Add(pause(earlier.attempts))
		}
		if (!failed || !now.Before(since)) && r.jobs[jobKey{restores, vol.GetId()}] == nil {
			due = append(due, dueJob{vol, since.UnixNano()})
		}
	}
	r.retries = retries
	return due
}

// restore fills a volume from the backup that its load names, or records in the load why it cannot.
func (c *Config) restore(ctx context.Context, vol *metapb.Volume) error {
	log := c.Log.With("volume_id", vol.GetId(), "target", vol.GetLoad().GetTarget(), "backup_id", vol.GetLoad().GetBackup())
	opened := false
	err := jobs.Watch(ctx, vol.GetLoad().GetTarget(), func(ctx context.Context, progress func()) error {
		target, err := c.Open(ctx, vol.GetLoad().GetTarget(), jobs.Read)
		if opened = err == nil; !opened {
			return err
		}
		return c.Transfers.Apply(ctx, target, vol, "", progress)
	})
	if err == nil {
		log.Info("a restore finished")
	}
	if err == nil || ctx.Err() != nil {
		return err
	}
	log.Warn("a restore failed", "err", err)
	// The cause loses its sentinel, so that it is not permanent: an operator can repair the target.
	if text := metadata.FailureText(err.Error()); (!opened || errors.Is(err, jobs.ErrStalled)) && text != vol.GetLoad().GetFailure() {
		if err := c.Transfers.Fail(ctx, vol, errors.New(text)); err != nil {
			log.Warn("cannot record that a restore failed", "err", err)
		}
	}
	return err
}

// follower is what the leader remembers about a standby. A new leader searches at once.
type follower struct {
	catalog  backup.Catalog // belongs to the standby's job while that runs, like damaged
	damaged  []string       // the backups that failed since the newest one was last tried
	failures uint32         // in a row
	endedAt  time.Time      // of the last job
	rivals   rivalSearch
}

// maxFallbacks limits the older backups that a standby tries when the newest is damaged.
const maxFallbacks = 3

// choose returns the newest finished backup that has not just proved damaged. When none is left, it
// starts over, because the damage may have been repaired.
func (f *follower) choose(newer []backup.Backup) string {
	var ids []string
	for _, b := range slices.Backward(newer) {
		if b.State == backup.Finished && len(ids) <= maxFallbacks {
			ids = append(ids, b.ID)
		}
	}
	if i := slices.IndexFunc(ids, func(id string) bool { return !slices.Contains(f.damaged, id) }); i >= 0 {
		return ids[i]
	}
	f.damaged = nil
	return cmp.Or(ids...)
}

// withoutFuture removes the backups that are dated in the future, unless the standby can order them
// by position. It would otherwise ignore all backups until that date. The error is about the newest
// backup if that is misdated, since it hides the lag, and else about one that was removed.
func withoutFuture(newer []backup.Backup, applied *metapb.StandbyRound, now time.Time) (usable []backup.Backup, err error) {
	misdated := func(id string, at time.Time) error {
		return fmt.Errorf("backup %s is dated %s, in the future: correct the clocks, and delete that backup", id, at.UTC().Format(time.RFC3339))
	}
	newestID, newestAt := applied.GetBackup(), time.Unix(0, applied.GetTakenAt())
	for _, b := range newer {
		if inFuture(b.TakenAt, now) && b.Position.IsZero() {
			err = misdated(b.ID, b.TakenAt)
			continue
		}
		if usable = append(usable, b); b.State == backup.Finished {
			newestID, newestAt = b.ID, b.TakenAt
		}
	}
	if inFuture(newestAt, now) {
		err = misdated(newestID, newestAt)
	}
	return usable, err
}

// follows reports whether a volume is a standby that may run a round.
func follows(vol *metapb.Volume) bool {
	return vol.Standby() != nil && !vol.Standby().GetStopped() && !vol.GetLoad().GetSuspended()
}

// dueStandbys returns the standbys that must search for a new backup, and forgets those that no
// longer follow.
func (r *runner) dueStandbys(v *metadata.View, now time.Time) (due []dueJob) {
	followers, shared := map[string]*follower{}, map[string]*histories{}
	for vol := range v.Loading() {
		if !follows(vol) {
			continue
		}
		f, target := r.followers[vol.GetId()], vol.GetLoad().GetTarget()
		if shared[target] == nil {
			shared[target] = cmp.Or(r.histories[target], new(histories))
		}
		if f == nil {
			f = &follower{catalog: backup.Catalog{VolumeID: vol.Standby().GetSourceId()}, rivals: rivalSearch{histories: shared[target]}}
		}
		followers[vol.GetId()] = f
		wait := time.Duration(vol.Standby().GetInterval())
		if f.failures > 0 {
			wait = pause(f.failures)
		}
		if since := f.endedAt.Add(wait); !now.Before(since) && r.jobs[jobKey{standbys, vol.GetId()}] == nil {
			due = append(due, dueJob{vol, max(since.Unix(), 0)})
		}
	}
	r.followers, r.histories = followers, shared
	return due
}

// ended records the outcome of a job. f may be nil.
func (f *follower) ended(now time.Time, err error) {
	if f == nil {
		return
	}
	if f.endedAt, f.failures = now, f.failures+1; err == nil {
		f.failures = 0
	}
}

// follow applies the source's newest finished backup if the standby lacks it, and records what
// keeps the standby behind.
func (c *Config) follow(ctx context.Context, vol *metapb.Volume, f *follower) error {
	var newer []backup.Backup
	var future error
	err := jobs.Watch(ctx, vol.GetLoad().GetTarget(), func(ctx context.Context, progress func()) error {
		target, err := c.Open(ctx, vol.GetLoad().GetTarget(), jobs.Read)
		if err != nil {
			return err
		}
		if err := f.catalog.Refresh(ctx, target.Repository, progress); err != nil {
			return err
		}
		s := vol.Standby()
		newer = transfer.Unapplied(s, f.catalog.OfVolume(s.GetSourceId()))
		newer, future = withoutFuture(newer, s.GetApplied(), c.Clock())
		if id := f.choose(newer); id != "" {
			if err = c.Transfers.Apply(ctx, target, vol, id, progress); errors.Is(err, block.ErrCorrupt) {
				f.damaged = append(f.damaged, id)
			}
			if err != nil {
				return err
			}
		} else if s.GetApplied() == nil && future == nil {
			return fmt.Errorf("target %q has no finished backup of the source any more: back it up again", target.Name)
		}
		progress()
		return f.rivals.run(ctx, target.Repository, vol, c.Clock(), progress)
	})
	if now := jobs.VolumeOf(c.View(), vol.GetId()); ctx.Err() == nil && follows(now) {
		c.recordProblem(ctx, now, errors.Join(err, future, f.rivals.found, transfer.Unusable(now.GetLoad().GetTarget(), newer)))
	}
	return err
}

// recordProblem stores a standby's problem, or that it has none, unless that is known already.
func (c *Config) recordProblem(ctx context.Context, vol *metapb.Volume, problem error) {
	log, text := c.Log.With("volume_id", vol.GetId(), "target", vol.GetLoad().GetTarget()), ""
	if problem != nil {
		text = metadata.FailureText(problem.Error())
	}
	if text == vol.GetLoad().GetFailure() {
		return
	}
	if problem != nil {
		log.Warn("a standby cannot follow its source; will retry", "err", problem)
	}
	if err := c.Transfers.Fail(ctx, vol, errors.New(text)); err != nil {
		log.Warn("cannot record the state of a standby", "err", err)
	}
}

// A standby looks for rivals after this time or this many of its intervals, whichever is less.
const (
	rivalSearchEvery     = 5 * time.Minute
	rivalSearchIntervals = 10
)

// histories is the catalog that the standbys of a target share.
type histories struct {
	mu       sync.Mutex
	catalog  backup.Catalog
	listedAt time.Time
}

// of returns a claim's history, from a listing that is younger than maxAge.
func (h *histories) of(ctx context.Context, repo *backup.Repository, claim string, now time.Time, maxAge time.Duration, progress func()) ([]succession.Backup, error) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if now.Sub(h.listedAt).Abs() >= maxAge {
		if err := h.catalog.Refresh(ctx, repo, progress); err != nil {
			return nil, err
		}
		h.listedAt = now
	}
	return h.catalog.History(claim), nil
}

// rivalSearch looks for other volumes of a standby's claim that may have replaced its source.
type rivalSearch struct {
	histories *histories
	ranAt     time.Time
	found     error
}

// run updates found, if that is due.
func (s *rivalSearch) run(ctx context.Context, repo *backup.Repository, standby *metapb.Volume, now time.Time, progress func()) error {
	claim := standby.GetClaim().Text()
	every := min(rivalSearchEvery, rivalSearchIntervals*time.Duration(standby.Standby().GetInterval()))
	if claim == "" || standby.Standby().GetApplied() == nil || now.Sub(s.ranAt).Abs() < every {
		return nil
	}
	history, err := s.histories.of(ctx, repo, claim, now, every, progress)
	if err == nil {
		s.ranAt, s.found = now, transfer.CheckRivals(standby, history)
	}
	return err
}
