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
