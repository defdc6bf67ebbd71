package schedule

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/backup/succession"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/backup/jobs"
)

// detachTimeout is short because a revoked attachment does not prevent a deletion, even before the
// primary has confirmed it.
const detachTimeout = 2 * time.Second

// sweep deletes expired snapshots, and starts the grace period of those whose volume was deleted.
func (r *runner) sweep(ctx context.Context, v *metadata.View, now time.Time) {
	expired, orphans := v.Retention(now)
	var steps []*metapb.ScheduleCommand
	for _, s := range orphans {
		steps = append(steps, &metapb.ScheduleCommand{VolumeId: s.GetId(), Step: &metapb.ScheduleCommand_Orphan_{Orphan: &metapb.ScheduleCommand_Orphan{}}})
	}
	needed := func(s *metapb.Volume) bool {
		busy := s.GetSchedules().GetMadeBy() == backups && r.jobs[jobKey{backups, s.GetSource().GetVolumeId()}] != nil
		return busy || !r.release(ctx, v, s)
	}
	for _, s := range v.Select(metadata.Position{}, 0, func(s *metapb.Volume) bool { return r.stranded(v, s) }) {
		r.release(ctx, v, s)
	}
	for _, s := range expired {
		together := []*metapb.Volume{s}
		if g := s.GetSource().GetGroup(); g != nil { // one step deletes all members
			together = v.Group(g.GetName())
		}
		if len(steps) < stepsPerRound && s.GetId() == together[0].GetId() && !slices.ContainsFunc(together, needed) {
			steps = append(steps, &metapb.ScheduleCommand{VolumeId: s.GetId(), Step: &metapb.ScheduleCommand_Expire_{Expire: &metapb.ScheduleCommand_Expire{}}})
		}
	}
	r.commitAll(ctx, steps[:min(len(steps), stepsPerRound)])
	if len(steps) < stepsPerRound {
		r.sweepAt = now.Add(sweepEvery)
	}
}

// stranded reports whether no job reads a backup's snapshot, or will until its volume can be used
// again. It does not expire meanwhile, and a leftover attachment would keep it from being reclaimed.
func (r *runner) stranded(v *metadata.View, s *metapb.Volume) bool {
	if s.GetSchedules().GetMadeBy() != backups {
		return false
	}
	source := jobs.VolumeOf(v, s.GetSource().GetVolumeId())
	return source != nil && !metadata.Schedulable(source) && r.jobs[jobKey{backups, source.GetId()}] == nil
}

// release revokes the attachment that an interrupted backup left on a snapshot. It reports false if
// another consumer has the snapshot attached.
func (r *runner) release(ctx context.Context, v *metadata.View, snapshot *metapb.Volume) bool {
	id, err := metapb.ParseVolumeID("snapshot id", snapshot.GetId())
	if err != nil {
		return false
	}
	for _, a := range v.Attachments(id) {
		switch {
		case a.GetRevoking():
		case a.GetNode() != metadata.BackupConsumer:
			return false
		default:
			call, cancel := context.WithTimeout(ctx, detachTimeout)
			if err := r.Transfers.Detach(call, a); err != nil {
				r.Log.Debug("the detach of an unused snapshot is not confirmed", "volume_id", id, "err", err)
			}
			cancel()
		}
	}
	return true
}

// unstored stands for the backup of a snapshot that did not fit into the target. It comes just before
// the snapshot, so that retention spares the part that the next attempt resumes.
func (a *attempt) unstored(snapshot *metapb.Volume) backup.Backup {
	s := backup.Snapshot{ClusterID: a.View().Cluster().GetClusterId(), VolumeID: a.vol.GetId(), TakenAt: time.Unix(0, snapshot.GetSource().GetTakenAt()-1)}
	if at := snapshot.GetCreated(); at != nil {
		s.Position = succession.Position{Epoch: at.GetEpoch(), Index: at.GetIndex() - 1}
	}
	return backup.Backup{Snapshot: s}
}

// expireBackups deletes the surplus backups among those up to the newest. It decides again before
// each deletion, because deletions take long and the policy may change meanwhile.
func (a *attempt) expireBackups(ctx context.Context, target jobs.Target, newest backup.Backup) error {
	list, err := a.listForRetention(ctx, target)
	// No backup has just shown its objects, and a full target may lack the room to record damage.
	for i := len(list) - 1; i >= 0 && newest.ID == "" && err == nil; i-- {
		if b := &list[i]; b.Good() && b.VolumeID == newest.VolumeID {
			if err = target.CheckPresent(ctx, b.ID, func(backup.Progress) error { a.progress(); return nil }); !errors.Is(err, block.ErrCorrupt) {
				break
			}
			b.Suspect, err = true, nil
		}
	}
	for err == nil {
		v := a.View()
		vol := jobs.VolumeOf(v, a.vol.GetId())
		p := v.Schedule(vol, backups)
		suspended := p.From.GetRetentionSuspended() || vol.GetSchedules().GetBackup().GetRetentionSuspended()
		if !metadata.Schedulable(vol) || p.Schedule == "" || p.Target != a.state().GetTarget() || suspended {
			return nil
		}
		expired := expiredSparingGroups(v, vol, list, newest, ageLimit{jobs.AgeIn(v, a.Clock()), target.MinAge})
		expired = slices.DeleteFunc(expired, func(id string) bool { return jobs.Restoring(v, id) != nil })
		if len(expired) == 0 {
			return nil
		}
		next := expired[len(expired)-1] // the oldest, unless a damaged one could keep its space from being freed
		if i := slices.IndexFunc(list, func(b backup.Backup) bool { return b.Suspect && slices.Contains(expired, b.ID) }); i >= 0 {
			next = list[i].ID
		}
		if _, err = target.Delete(ctx, next, func(backup.Freed) { a.progress() }); err == nil {
			a.Log.Info("deleted an expired backup", "volume_id", vol.GetId(), "target", p.Target, "backup_id", next)
		}
		a.progress()
		list = slices.DeleteFunc(list, func(b backup.Backup) bool { return b.ID == next })
	}
	return err
}
