package transfer

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/backup/succession"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/raft/client/remote"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const (
	// targetCheckLimit is how long an unreachable target can delay a promotion.
	targetCheckLimit = 30 * time.Second
	// searchWaitLimit is how long a promotion waits for the standby to begin its next round.
	searchWaitLimit = 2 * time.Minute
	catchUpPoll     = 200 * time.Millisecond
)

// CatchUp returns once a standby has the newest data in its target, so that it can be promoted.
// ErrPrecondition: it will not get that data soon, or the target cannot show what is newest.
func (c Cluster) CatchUp(ctx context.Context, v *metapb.Volume) error {
	s := v.Standby()
	if s.GetApplied() == nil || s.GetStopped() || v.GetLoad().GetSuspended() { // Promote knows what to do
		return nil
	}
	target := remote.Target{API: c.API, Name: v.GetLoad().GetTarget()}
	limited, cancel := context.WithTimeout(ctx, targetCheckLimit)
	defer cancel()
	own, err := target.Find(limited, remote.VolumeIDPrefix+s.GetSourceId())
	if err != nil {
		return cmp.Or(ctx.Err(), staleError(v, fmt.Errorf("target %q cannot be listed (%v)", target.Name, err)))
	}
	if claim := v.GetClaim().Text(); claim != "" {
		ofClaim, err := target.Find(ctx, claim)
		if err = cmp.Or(err, CheckRivals(v, backup.History(append(ofClaim, own...), claim))); err != nil {
			return staleError(v, err)
		}
	}
	newer := Unapplied(s, own)
	if err := Unusable(target.Name, newer); err != nil {
		return staleError(v, err)
	}
	for _, b := range slices.Backward(newer) {
		if b.State == backup.Finished {
			return c.awaitApplied(ctx, v.GetId(), b)
		}
	}
	// Retention keeps the newest backup. So a list without it is of an emptied or another target.
	if !slices.ContainsFunc(own, func(b backup.Backup) bool { return b.ID == s.GetApplied().GetBackup() }) {
		return staleError(v, fmt.Errorf("target %q has neither its backup nor a newer one", target.Name))
	}
	return nil
}

// Unapplied returns the backups of a standby's source that are newer than the applied one, after
// the unreadable ones.
func Unapplied(s *metapb.Standby, ofSource []backup.Backup) []backup.Backup {
	applied := backup.Backup{ID: s.GetApplied().GetBackup(), Snapshot: backup.Snapshot{VolumeID: s.GetSourceId()}}
	if round := s.GetApplied(); round != nil {
		applied.TakenAt, applied.Position = time.Unix(0, round.GetTakenAt()), positionOf(round.GetPosition())
	}
	return backup.After(ofSource, applied)
}

// Unusable returns an error if an incomplete or unreadable backup may be newer than all finished
// ones of a list. Unreadable ones come first, since their time is unknown.
func Unusable(target string, newer []backup.Backup) error {
	for _, b := range slices.Backward(newer) {
		switch b.State {
		case backup.Finished:
			return nil
		case backup.Incomplete:
			return fmt.Errorf("backup %s is incomplete, so it is not applied: repair the source, and back it up again", b.ID)
		case backup.Unreadable:
			return fmt.Errorf("backup %s is unreadable, and may be the newest: check it with `gabion backup verify %[1]s --target %s`, or delete it (%s)",
				b.ID, target, b.Problem)
		case backup.Unfinished:
		}
	}
	return nil
}

// CheckRivals returns an error if the history of a standby's claim shows that another volume may
// have replaced its source.
func CheckRivals(standby *metapb.Volume, history []succession.Backup) error {
	claim, source, volumes := standby.GetClaim().Text(), standby.Standby().GetSourceId(), succession.Of(history)
	if rivals := volumes.Rivals(source); len(rivals) > 0 {
		return fmt.Errorf("claim %s has backups of volume %s, which may have replaced the source: create a standby of that volume, or stop and delete its backups",
			claim, rivals[len(rivals)-1].ID)
	}
	if slices.ContainsFunc(volumes, func(v succession.Volume) bool { return v.ID == source && v.Lost }) {
		return fmt.Errorf("claim %s has passed from the source to another volume: back that up, and create a standby of it", claim)
	}
	return nil
}

// awaitApplied waits until a standby has a backup, or a later one.
func (c Cluster) awaitApplied(ctx context.Context, id string, b backup.Backup) error {
	idleSince := time.Now()
	for first := true; ; first = false {
		r, err := c.volume(ctx, id)
		v := r.GetVolume()
		s := v.Standby()
		switch {
		case err != nil || s == nil || s.GetStopped() || len(Unapplied(s, []backup.Backup{b})) == 0:
			return err
		case v.GetLoad().GetFailure() != "":
			return staleError(v, fmt.Errorf("it is failing, and will retry backup %s: repeat the command when `gabion standby list` shows that (%s)", b.ID, v.GetLoad().GetFailure()))
		case s.GetApplying() != nil:
			idleSince = time.Now()
		case time.Duration(s.GetInterval()) >= searchWaitLimit || time.Since(idleSince) > searchWaitLimit:
			return staleError(v, fmt.Errorf("it searches every %v, and has not found backup %s yet: wait until `gabion standby list` shows it", time.Duration(s.GetInterval()), b.ID))
		}
		if first {
			c.noticef("waiting for the standby to apply backup %s; --allow-stale promotes it without that", b.ID)
		}
		if !wait.Sleep(ctx, catchUpPoll) {
			return ctx.Err()
		}
	}
}

func staleError(v *metapb.Volume, why error) error {
	return fmt.Errorf("%w: standby %q may lack the newest data: %v; to promote it with backup %s, run `gabion standby promote %s --allow-stale`",
		block.ErrPrecondition, v.GetName(), why, v.Standby().GetApplied().GetBackup(), v.GetId())
}
