package jobs

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/backup/targets"
	"github.com/gabion-storage/gabion/server/backup/transfer"
)

const (
	// openTimeout is short because opening reads one small object.
	openTimeout = time.Minute
	// StallTimeout ends a job that makes no progress, to free its turn.
	StallTimeout = 15 * time.Minute
)

// ErrStalled is the error of a job that Watch has ended.
var ErrStalled = fmt.Errorf("%w: the job made no progress for 15 minutes", block.ErrUnavailable)

// ErrOtherRepository means that a target does not show the repository that the cluster knows.
var ErrOtherRepository = fmt.Errorf("%w: the cluster's backups are not there", block.ErrPrecondition)

// Target is an open target of this server.
type Target struct {
	*backup.Repository
	Name                  string
	Location              string
	MinAge, ScrubInterval time.Duration
}

// Use says what a caller does with a target.
type Use int

// The uses of a target.
const (
	Read  Use = iota
	Write     // the first use starts a repository, if the target has none
	Init      // like a first use, even if the cluster knows another repository
)

// Repositories opens the targets of a server. See "Repositories" in ../schedule/SCHEDULES.md.
type Repositories struct {
	Targets func() (targets.Set, error)
	View    func() *metadata.View
	// Record asks the leader, as remote.RecordRepository does.
	Record func(context.Context, *metapb.RecordRepositoryRequest) (string, error)
	// Elsewhere returns a server that can open the target, and the id of its repository, if there is one.
	Elsewhere func(ctx context.Context, target string) (node, repositoryID string)
}

// Open opens a target as the file defines it now, if it holds the repository that the cluster knows.
func (r Repositories) Open(ctx context.Context, name string, use Use) (Target, error) {
	t, err := lookUp(r.Targets, name)
	if err != nil {
		return Target{}, err
	}
	bounded, cancel := context.WithTimeout(ctx, openTimeout)
	defer cancel()
	repository, err := r.open(bounded, name, t.Target, use)
	if err != nil && bounded.Err() != nil && ctx.Err() == nil {
		err = fmt.Errorf("%w: %s did not respond within a minute: check its server or its mount", block.ErrUnavailable, t)
	}
	if err != nil {
		return Target{}, fmt.Errorf("target %q: %w", name, err)
	}
	return Target{repository, name, t.String(), t.MinAge, t.ScrubInterval}, nil
}

// InUse reports whether a target has had a repository, even if an earlier release has not recorded it.
func InUse(v *metadata.View, target string) bool {
	return v.Repository(target) != "" || v.HasBackedUpTo(target)
}

func (r Repositories) open(ctx context.Context, name string, t backup.Target, use Use) (repository *backup.Repository, err error) {
	v, request := r.View(), &metapb.RecordRepositoryRequest{Target: name, Replace: use == Init}
	known, records := v.Repository(name), v.Level() >= metadata.RepositoryLevel
	// This server's view may be stale. The leader's answer comes before the look into the target, or
	// else a repository that another job starts in between would count as missing.
	if use != Read && !InUse(v, name) {
		if known, err = r.Record(ctx, request); err != nil {
			return nil, err
		}
	}
	repository, err = backup.OpenKnown(ctx, t, known)
	absent := errors.Is(err, block.ErrNotFound)
	if err != nil && !absent || !absent && repository.ID() == known || use == Read && (!InUse(v, name) || !absent && !records) {
		return repository, err
	}
	if !absent { // an operator may have just replaced the record
		if known, err = r.Record(ctx, request); err != nil {
			return nil, err
		}
	}
	switch {
	case absent && use != Init && (known != "" || InUse(v, name)):
		err = otherRepository(name, t, "no repository")
	case absent && use == Write:
		repository, err = r.start(ctx, name, t)
	case use == Init && (absent || known != ""):
		// If another server has the repository, this one only lacks a mount.
		if node, _ := r.Elsewhere(ctx, name); node != "" {
			return nil, fmt.Errorf("%w: node %q still has the repository: mount its share on this server, or first change the target on all servers", block.ErrPrecondition, node)
		}
		repository, err = backup.OpenOrCreate(ctx, t)
	case use != Init && known == "" && records:
		err = recognize(ctx, v, name, t, repository)
	}
	if err == nil && (known == "" || use == Init) {
		request.RepositoryId = repository.ID()
		known, err = r.Record(ctx, request)
	}
	if err == nil && known != "" && known != repository.ID() {
		err = otherRepository(name, t, "the repository "+repository.ID()+" in place of "+known)
	}
	return repository, err
}

// start starts a target's first repository, unless another server finds one. The cluster then knows that
// one, which this server may also find by now.
func (r Repositories) start(ctx context.Context, name string, t backup.Target) (*backup.Repository, error) {
	_, id := r.Elsewhere(ctx, name)
	if id == "" {
		return backup.OpenOrCreate(ctx, t)
	}
	if _, err := r.Record(ctx, &metapb.RecordRepositoryRequest{Target: name, RepositoryId: id}); err != nil {
		return nil, err
	}
	repository, err := backup.Open(ctx, t)
	if errors.Is(err, block.ErrNotFound) {
		return nil, otherRepository(name, t, "no repository")
	}
	return repository, err
}

// recognize refuses a repository that has none of the volumes which an earlier release backed up to the target.
func recognize(ctx context.Context, v *metadata.View, name string, t backup.Target, repository *backup.Repository) (refusal error) {
	for vol := range v.Scheduled() {
		if state := vol.GetSchedules().GetBackup(); state.GetLast() != nil && state.GetTarget() == name {
			if list, err := repository.List(ctx, vol.GetId()); err != nil || len(list) > 0 {
				return err
			}
			refusal = otherRepository(name, t, "a repository without them")
		}
	}
	return refusal
}

func otherRepository(name string, t backup.Target, holds string) error {
	return fmt.Errorf("%w: %s holds %s; check its location and its mount, or, if the backups are gone or have moved for good, run `gabion backup init --target %s`",
		ErrOtherRepository, t, holds, text.ShellWord(name))
}

func lookUp(file func() (targets.Set, error), name string) (targets.Target, error) {
	set, err := file()
	if err != nil {
		return targets.Target{}, err
	}
	return set.Get(name)
}

// Watch runs work, and cancels it when it has not called progress for StallTimeout. The error then
// names the target, unless that is empty.
func Watch(ctx context.Context, target string, work func(ctx context.Context, progress func()) error) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	watchdog := time.AfterFunc(StallTimeout, func() { cancel(ErrStalled) })
	defer watchdog.Stop()
	progress := func() { watchdog.Reset(StallTimeout) }
	err := work(transfer.WithKeepAlive(ctx, progress), progress)
	switch {
	case err == nil || !errors.Is(context.Cause(ctx), ErrStalled):
		return err
	case target == "":
		return fmt.Errorf("%w: %v", ErrStalled, err)
	}
	return fmt.Errorf("%w: check that target %q responds (%v)", ErrStalled, target, err)
}
