package jobs

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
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

// Target is an open target of this server.
type Target struct {
	*backup.Repository
	Name     string
	Location string
	MinAge   time.Duration
}

// Opener is backup.Open, or a function that may also start a repository.
type Opener func(context.Context, backup.Target) (*backup.Repository, error)

// Open opens a target as the file defines it now.
func Open(ctx context.Context, file func() (targets.Set, error), name string, open Opener) (Target, error) {
	t, err := lookUp(file, name)
	if err != nil {
		return Target{}, err
	}
	bounded, cancel := context.WithTimeout(ctx, openTimeout)
	defer cancel()
	repository, err := open(bounded, t.Target)
	if err != nil && bounded.Err() != nil && ctx.Err() == nil {
		err = fmt.Errorf("%w: %s did not respond within a minute: check its server or its mount", block.ErrUnavailable, t)
	}
	if err != nil {
		return Target{}, fmt.Errorf("target %q: %w", name, err)
	}
	return Target{repository, name, t.String(), t.MinAge}, nil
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
