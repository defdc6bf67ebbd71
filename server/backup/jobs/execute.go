package jobs

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"strings"
	"sync"
	"time"

	"golang.org/x/time/rate"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/client/remote"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/backup/transfer"
)

// ScheduleLabel is the backup.Snapshot.Schedule of the backups that a volume's own schedule makes,
// and the prefix for those of a backup policy. Retention deletes no others.
const ScheduleLabel = "policy"

// execute runs a job on this server.
func (s *Server) execute(ctx context.Context, t Target, job *metapb.BackupJob, send Send) error {
	r := &reporter{deliver: send, limiter: s.limiter}
	if err := r.send(s.started(t.Location, t.ID())); err != nil {
		return err
	}
	err := s.run(ctx, t, job, r)
	damaged := errors.Is(err, block.ErrCorrupt)
	if damaged || job.GetCreate() != nil || job.GetDelete() != nil || job.GetVerify() != nil && err == nil || job.GetOpen().GetInit() {
		s.tellLeader(ctx, t.Name, &metapb.BackupJob_Open{Survey: true, BackupId: job.GetVerify().GetBackupId(), Damaged: damaged})
	}
	return err
}

func (s *Server) run(ctx context.Context, t Target, job *metapb.BackupJob, r *reporter) error {
	switch kind := job.GetKind().(type) {
	case *metapb.BackupJob_List_:
		return t.list(ctx, kind.List, s.Catalog(t.Name), r)
	case *metapb.BackupJob_Get_:
		return r.backup(t.Get(ctx, kind.Get.GetBackupId()))
	case *metapb.BackupJob_Open_:
		if kind.Open.GetSurvey() {
			s.Survey(ctx, t.Name, kind.Open)
		}
		return nil
	case *metapb.BackupJob_Verify_:
		if kind.Verify.GetFinishScrub() {
			return t.FinishScrub(ctx, kind.Verify.GetBackupId(), r.progress(ctx))
		}
		return r.report(t.Verify(ctx, kind.Verify.GetBackupId(), r.progress(ctx)))
	case *metapb.BackupJob_Delete_:
		return s.delete(ctx, t, kind.Delete, r)
	case *metapb.BackupJob_Upgrade_:
		return r.upgraded(t.Upgrade(ctx, r.progress(ctx)))
	}
	return s.move(ctx, t, job, r)
}

// list reports the backups that a job asks for.
func (t Target) list(ctx context.Context, job *metapb.BackupJob_List, recent *backup.Catalog, r *reporter) error {
	volume := job.GetVolume()
	find := func(ctx context.Context, name string) ([]backup.Backup, error) {
		return t.SearchWith(ctx, name, recent)
	}
	if id, ok := strings.CutPrefix(volume, remote.VolumeIDPrefix); ok {
		if _, err := block.ParseUUID(id); err == nil {
			volume, find = id, t.List
		}
	}
	list, err := find(ctx, cmp.Or(volume, job.GetHistory()))
	for _, b := range list {
		if err == nil && remote.Matches(b, volume) {
			err = r.backup(b, nil)
		}
	}
	return err
}

// termOf returns the context after which a job may no longer call the cluster. The leader's jobs
// lose that right when they are cancelled, since a successor may be running already. It, or the
// leader, ends their attachment. A user's job may have no successor, and so must still detach.
func termOf(ctx context.Context, job *metapb.BackupJob) context.Context {
	if job.GetScheduled() != nil || job.GetFill() != nil {
		return ctx
	}
	return context.WithoutCancel(ctx)
}

// move runs a job that moves a volume's data.
func (s *Server) move(ctx context.Context, t Target, job *metapb.BackupJob, r *reporter) error {
	var more []string
	switch {
	case job.GetCreate() != nil:
		more = []string{"ListVolumes", "CutVolume", "DeleteVolume", "ReleaseSnapshot"}
	case job.GetRestore() != nil:
		more = []string{"GetStatus", "CreateVolume", "CutVolume", "DeleteVolume", "ReleaseSnapshot"}
	}
	c, err := s.Connect(termOf(ctx, job), more...)
	if err != nil {
		return err
	}
	defer c.Close()
	if len(more) > 0 { // a user waits
		c.Notice = r.notice
	}
	s.Log.Info("running a backup job", "job", fmt.Sprintf("%.300v", job))
	switch kind := job.GetKind().(type) {
	case *metapb.BackupJob_Scheduled_:
		label := cmp.Or(kind.Scheduled.GetLabel(), ScheduleLabel)
		options := transfer.BackupOptions{Schedule: label, Consumer: metadata.BackupConsumer, ScrubInterval: t.ScrubInterval, Progress: r.progress(ctx)}
		return r.backup(c.BackUpSnapshot(ctx, t.Repository, kind.Scheduled.GetSnapshotId(), options))
	case *metapb.BackupJob_Create_:
		v, err := c.volume(ctx, kind.Create.GetVolumeId())
		if err != nil {
			return err
		}
		options := transfer.BackupOptions{Full: kind.Create.GetFull(), AllowIncomplete: kind.Create.GetAllowIncomplete(), ScrubInterval: t.ScrubInterval, Progress: r.progress(ctx)}
		return r.backup(c.BackUp(ctx, t.Repository, v, options))
	case *metapb.BackupJob_Restore_:
		in := &metapb.CreateVolumeRequest{Name: kind.Restore.GetName(), Size: kind.Restore.GetSize(), Policy: kind.Restore.GetPolicy(), Racks: kind.Restore.GetRacks()}
		options := transfer.Options{AllowIncomplete: kind.Restore.GetAllowIncomplete(), Progress: r.progress(ctx)}
		return r.volume(c.Restore(ctx, t.Repository, kind.Restore.GetBackupId(), in, options))
	case *metapb.BackupJob_Check_:
		options := transfer.OverwriteOptions{Discard: kind.Check.GetDiscard(), Sample: kind.Check.GetSample(), Progress: r.progress(ctx)}
		return c.CheckOverwrite(ctx, t.Repository, kind.Check.GetBackupId(), kind.Check.GetVolumeId(), options)
	case *metapb.BackupJob_Fill_:
		v, err := c.volume(ctx, kind.Fill.GetVolumeId())
		if err != nil {
			return err
		}
		if v.GetLoad().GetTarget() != t.Name {
			return fmt.Errorf("%w: volume %q is no restore from target %q", block.ErrPrecondition, v.GetName(), t.Name)
		}
		if v.GetLoad().GetStandby() != nil {
			return r.volume(c.Apply(ctx, t.Repository, kind.Fill.GetBackupId(), v, r.progress(ctx)))
		}
		return r.volume(c.Fill(ctx, t.Repository, v.GetLoad().GetBackup(), v, r.progress(ctx)))
	}
	return fmt.Errorf("%w: node %q does not know the kind of backup job: upgrade all servers", block.ErrUnsupported, s.Node)
}

// volume reads a volume from the leader, since this server's view may lack it.
func (c *Connection) volume(ctx context.Context, id string) (*metapb.Volume, error) {
	r, err := c.API.GetVolume(ctx, &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Id: id}})
	return r.GetVolume(), err
}

// progressEvery is the least time between two updates of a job's progress.
const progressEvery = 100 * time.Millisecond

// reporter sends the updates of one job, and holds it to the server's rate.
type reporter struct {
	deliver Send
	limiter *rate.Limiter // nil: no limit

	mu    sync.Mutex
	dueAt time.Time
}

func (r *reporter) send(u *metapb.BackupJobUpdate) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.deliver(u)
}

// due reports whether it is time for an update of the progress.
func (r *reporter) due() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	now := time.Now()
	if now.Before(r.dueAt) {
		return false
	}
	r.dueAt = now.Add(progressEvery)
	return true
}

// progress returns the job's ProgressFunc. An operation starts no further chunks while that waits.
func (r *reporter) progress(ctx context.Context) backup.ProgressFunc {
	var paid backup.Progress
	return func(p backup.Progress) error {
		if p.ID != paid.ID || p.Data < paid.Data { // the job has begun another operation
			paid = backup.Progress{ID: p.ID}
		}
		for r.limiter != nil && paid.Data < p.Data {
			n := min(p.Data-paid.Data, MinRate)
			if err := r.limiter.WaitN(ctx, int(n)); err != nil {
				return err
			}
			paid.Data += n
		}
		if !r.due() {
			return nil
		}
		return r.send(&metapb.BackupJobUpdate{Progress: &metapb.BackupJobUpdate_Progress{BackupId: p.ID, Offset: p.Offset, Size: p.Size, Data: p.Data, Stored: p.Stored}})
	}
}

func (r *reporter) notice(text string) {
	_ = r.send(&metapb.BackupJobUpdate{Notice: text}) // a broken stream also ends the job's context
}

func (r *reporter) freed(f backup.Freed) error {
	return r.send(&metapb.BackupJobUpdate{Freed: &metapb.BackupJobUpdate_Freed{Objects: f.Objects, Bytes: f.Bytes}})
}

// encoded sends an update, and first stores a result as JSON in one of its fields.
func (r *reporter) encoded(u *metapb.BackupJobUpdate, field *[]byte, result any) (err error) {
	if *field, err = json.Marshal(result); err != nil {
		return err
	}
	return r.send(u)
}

// report sends the result of a verification, even a failed one, and returns its error.
func (r *reporter) report(report backup.Report, failure error) error {
	var u metapb.BackupJobUpdate
	return cmp.Or(r.encoded(&u, &u.Report, report), failure)
}

func (r *reporter) upgraded(result backup.Upgraded, failure error) error {
	if u := new(metapb.BackupJobUpdate); failure == nil {
		return r.encoded(u, &u.Upgraded, result)
	}
	return failure
}

// backup sends the result of an operation, even an incomplete one, and returns its error.
func (r *reporter) backup(b backup.Backup, failure error) error {
	if u := new(metapb.BackupJobUpdate); failure == nil || b.Missing != nil {
		return cmp.Or(r.encoded(u, &u.Backup, b), failure)
	}
	return failure
}

// volume is like backup, for a restore.
func (r *reporter) volume(v *metapb.Volume, failure error) error {
	if u, missing := new(metapb.BackupJobUpdate), backup.MissingIn(failure); failure == nil || missing != nil {
		return cmp.Or(r.encoded(u, &u.Missing, missing), r.send(&metapb.BackupJobUpdate{Volume: v}), failure)
	}
	return failure
}
