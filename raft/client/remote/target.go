// Package remote uses a backup target of the cluster's servers by its name. The caller needs only
// the metadata API: no credentials of the target, and no NBD access. The protocol is described in
// server/backup/schedule/SCHEDULES.md.
package remote

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// Prefixes that narrow the argument of a job.
const (
	// VolumeIDPrefix, before a volume's id, makes a list read only the records of that volume.
	VolumeIDPrefix = "id:"
	// CSIBackupPrefix, before a backup's id, makes a deletion refuse a backup that was not made for a
	// VolumeSnapshot. The access rules require it of a controller.
	CSIBackupPrefix = "csi:"
)

// Target is a target of the servers. Its methods fail like those of backup.Repository and
// transfer.Cluster, and repeating one resumes it.
type Target struct {
	API  metapb.MetadataClient
	Name string
	// Repository is the id of the repository that the target must hold. Empty: any.
	Repository string
	// Notice receives remarks for the user. It may be nil.
	Notice func(string)
}

// Locate returns the target's URL without contacting it. ErrNotFound means that a server has
// answered, and knows no such target.
func (t Target) Locate(ctx context.Context) (string, error) {
	r, err := t.run(ctx, &metapb.BackupJob{Kind: &metapb.BackupJob_Locate_{Locate: &metapb.BackupJob_Locate{}}}, nil, nil)
	return r.Location, err
}

// Init makes the repository in the target the one that the cluster knows, and starts one if the
// target has none.
func (t Target) Init(ctx context.Context) (Result, error) {
	return t.run(ctx, &metapb.BackupJob{Kind: &metapb.BackupJob_Open_{Open: &metapb.BackupJob_Open{Init: true}}}, nil, nil)
}

// RecordRepository returns the id that the cluster knows after the request. A cluster whose upgrade
// is under way knows none.
func RecordRepository(ctx context.Context, api metapb.MetadataClient, in *metapb.RecordRepositoryRequest) (string, error) {
	known, err := api.RecordRepository(ctx, in)
	if errors.Is(err, block.ErrUnsupported) {
		return "", nil
	}
	return known.GetRepositoryId(), err
}

// Find returns the backups that Matches selects, oldest first. An empty list is not nil.
func (t Target) Find(ctx context.Context, volume string) ([]backup.Backup, error) {
	return t.list(ctx, &metapb.BackupJob_List{Volume: volume})
}

// Search returns at least the backups that backup.History needs for a claim.
func (t Target) Search(ctx context.Context, claim string) ([]backup.Backup, error) {
	return t.list(ctx, &metapb.BackupJob_List{History: claim})
}

func (t Target) list(ctx context.Context, job *metapb.BackupJob_List) ([]backup.Backup, error) {
	r, err := t.run(ctx, &metapb.BackupJob{Kind: &metapb.BackupJob_List_{List: job}}, nil, nil)
	if err != nil { // a part of the list must not pass for all of it
		return nil, err
	}
	return append([]backup.Backup{}, r.Backups...), nil
}

// Matches reports whether a backup may be of a volume, given by name, id or NAMESPACE/CLAIM. An
// empty text matches all backups, and an unreadable backup may be of any volume.
func Matches(b backup.Backup, volume string) bool {
	return volume == "" || b.State == backup.Unreadable || volume == b.VolumeName || volume == b.VolumeID || volume == b.Claim()
}

// Get returns one backup, in any state.
func (t Target) Get(ctx context.Context, id string) (backup.Backup, error) {
	r, err := t.run(ctx, &metapb.BackupJob{Kind: &metapb.BackupJob_Get_{Get: &metapb.BackupJob_Get{BackupId: id}}}, nil, nil)
	return r.Backup(err)
}

// BackUp backs up a volume or a snapshot.
func (t Target) BackUp(ctx context.Context, job *metapb.BackupJob_Create, progress backup.ProgressFunc) (backup.Backup, error) {
	r, err := t.run(ctx, &metapb.BackupJob{Kind: &metapb.BackupJob_Create_{Create: job}}, progress, nil)
	return r.Backup(err)
}

// Verify checks every object of a backup. With damage, it returns both a report and an error.
func (t Target) Verify(ctx context.Context, id string, progress backup.ProgressFunc) (backup.Report, error) {
	r, err := t.run(ctx, &metapb.BackupJob{Kind: &metapb.BackupJob_Verify_{Verify: &metapb.BackupJob_Verify{BackupId: id}}}, progress, nil)
	return r.Report, err
}

// Delete deletes a backup, and the data that no other backup uses.
func (t Target) Delete(ctx context.Context, id string, progress func(backup.Freed)) (backup.Freed, error) {
	r, err := t.run(ctx, &metapb.BackupJob{Kind: &metapb.BackupJob_Delete_{Delete: &metapb.BackupJob_Delete{BackupId: id}}}, nil, progress)
	return r.Freed, err
}

// Upgrade converts the repository to the newest format.
func (t Target) Upgrade(ctx context.Context, progress backup.ProgressFunc) (backup.Upgraded, error) {
	r, err := t.run(ctx, &metapb.BackupJob{Kind: &metapb.BackupJob_Upgrade_{Upgrade: &metapb.BackupJob_Upgrade{}}}, progress, nil)
	return r.Upgraded, err
}

// Restore creates a volume with the content of a backup.
func (t Target) Restore(ctx context.Context, job *metapb.BackupJob_Restore, progress backup.ProgressFunc) (*metapb.Volume, error) {
	r, err := t.run(ctx, &metapb.BackupJob{Kind: &metapb.BackupJob_Restore_{Restore: job}}, progress, nil)
	if r.Volume != nil && r.Missing != nil {
		err = r.Missing.Err()
	}
	return r.Volume, err
}

// Check returns why a restore in place could not finish, or nil.
func (t Target) Check(ctx context.Context, job *metapb.BackupJob_Check, progress backup.ProgressFunc) error {
	_, err := t.run(ctx, &metapb.BackupJob{Kind: &metapb.BackupJob_Check_{Check: job}}, progress, nil)
	return err
}

func (t Target) run(ctx context.Context, job *metapb.BackupJob, progress backup.ProgressFunc, freed func(backup.Freed)) (r Result, err error) {
	job.Target, job.RepositoryId = t.Name, t.Repository
	err = Run(ctx, t.API, job, func(u *metapb.BackupJobUpdate) error {
		err := r.Add(u)
		switch p := u.GetProgress(); {
		case p != nil && progress != nil:
			return progress(backup.Progress{ID: p.GetBackupId(), Offset: p.GetOffset(), Size: p.GetSize(), Data: p.GetData(), Stored: p.GetStored()})
		case u.GetFreed() != nil && freed != nil:
			freed(r.Freed)
		case u.GetNotice() != "" && t.Notice != nil:
			t.Notice(u.GetNotice())
		}
		return err
	})
	if Lost(err) {
		err = fmt.Errorf("%w: lost the server during a job on target %q: repeat the command to resume (%v)", block.ErrUnavailable, t.Name, err)
	}
	return r, err
}

// Run runs a job, and calls handle with each update. The job ends with ctx, or when handle fails.
func Run(ctx context.Context, api metapb.MetadataClient, job *metapb.BackupJob, handle func(*metapb.BackupJobUpdate) error) error {
	// The server does not learn the deadline, so that the caller is the one to notice it.
	call, cancel := context.WithCancel(context.WithoutCancel(ctx))
	defer cancel()
	defer context.AfterFunc(ctx, cancel)()
	stream, err := api.RunBackupJob(call, job)
	for err == nil {
		var u *metapb.BackupJobUpdate
		if u, err = stream.Recv(); errors.Is(err, io.EOF) {
			return nil
		} else if err == nil {
			err = handle(u)
		}
	}
	if ctx.Err() != nil {
		return ctx.Err()
	}
	return err
}

// Lost reports whether a job ended because its server stopped or became unreachable.
func Lost(err error) bool {
	e, ok := errors.AsType[*metapb.Error](err)
	return ok && (errors.Is(e, block.ErrShutdown) || !e.Answered() && errors.Is(e, block.ErrUnavailable))
}

// Result collects what a job reports.
type Result struct {
	Node, Location string // of the last server that ran it, and of the target there
	Repository     string // its id
	Backups        []backup.Backup
	Report         backup.Report
	Freed          backup.Freed
	Upgraded       backup.Upgraded
	Volume         *metapb.Volume
	Missing        backup.Ranges // in Volume
}

// Add adds an update.
func (r *Result) Add(u *metapb.BackupJobUpdate) (err error) {
	switch {
	case u.GetStarted() != nil: // another server starts over
		*r = Result{Node: u.GetStarted().GetNode(), Location: u.GetStarted().GetLocation(), Repository: u.GetStarted().GetRepositoryId()}
	case u.GetFreed() != nil:
		r.Freed = backup.Freed{Objects: u.GetFreed().GetObjects(), Bytes: u.GetFreed().GetBytes()}
	case u.GetVolume() != nil:
		r.Volume = u.GetVolume()
	case len(u.GetMissing()) > 0:
		err = json.Unmarshal(u.GetMissing(), &r.Missing)
	case len(u.GetUpgraded()) > 0:
		err = json.Unmarshal(u.GetUpgraded(), &r.Upgraded)
	case len(u.GetReport()) > 0:
		err = json.Unmarshal(u.GetReport(), &r.Report)
	case len(u.GetBackup()) > 0:
		r.Backups = append(r.Backups, backup.Backup{})
		err = json.Unmarshal(u.GetBackup(), &r.Backups[len(r.Backups)-1])
	}
	if err != nil {
		return fmt.Errorf("%w: the result of the backup job on node %q: %w", block.ErrFormat, r.Node, err)
	}
	return nil
}

// Backup returns the one backup of a job that ended with err. An incomplete one comes with an error.
func (r *Result) Backup(err error) (backup.Backup, error) {
	switch {
	case len(r.Backups) == 1:
		return r.Backups[0], err
	case err == nil:
		err = fmt.Errorf("%w: the job on node %q reported %d backups instead of one", block.ErrFormat, r.Node, len(r.Backups))
	}
	return backup.Backup{}, err
}
