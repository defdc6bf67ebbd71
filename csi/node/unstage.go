package node

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/csi/mount"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/wait"
)

// unstage reverses stage, using only the mount table and the kernel. It works while the metadata
// service and the servers are unreachable.
func (s *Service) unstage(f *flight, r pathRequest) error {
	now, err := s.look(f.ctx, r.id)
	if err != nil {
		return err
	}
	at := stageRequest{point: r.path}
	if users := now.users(at.point, at.marker()); len(users) > 0 {
		return fmt.Errorf("%w: volume %s is still published at %s: unpublish it first", block.ErrInUse, r.id, users[0].Point)
	}
	if err := f.commit(); err != nil {
		return err
	}
	if r.path != "" {
		release := s.guard(f, now, at)
		err := s.hide(f, at)
		release()
		if err != nil {
			return fmt.Errorf("volume %s: %w", r.id, err)
		}
	}
	if r.id.IsZero() {
		return nil
	}
	if err := s.detach(f.ctx, r.id); err != nil {
		return fmt.Errorf("volume %s: cannot detach its device: %w", r.id, err)
	}
	s.forget(r.id)
	if now.attached {
		s.cfg.Log.Info("volume unstaged", "volume_id", r.id, "device", now.device.Path, "staging", r.path)
	}
	return nil
}

// guard fails the device under a file system that has stopped after an error, if no server answers
// before or during the unmount. No data can be saved then, but the unmount would still wait for a
// server. The guard runs until release.
func (s *Service) guard(f *flight, now facts, r stageRequest) (release func()) {
	e, mounted := now.table.At(r.point)
	d := now.device
	if !mounted || !now.attached || d.ReadOnly || e.Number != d.Number || e.Node != (mount.Number{}) || !s.stopped(f, d, e) {
		return func() {}
	}
	if s.letGo(f.ctx, d.Volume) {
		return func() {}
	}
	ctx, cancel := context.WithCancel(f.ctx)
	var done sync.WaitGroup
	done.Go(func() {
		for ended := false; !ended && wait.Sleep(ctx, guardLook); {
			ended = s.letGo(ctx, d.Volume)
		}
	})
	return func() { cancel(); done.Wait() }
}

// guardLook is the interval at which the guard polls the device's condition.
const guardLook = 500 * time.Millisecond

// letGo fails a volume's device if it is waiting for a server, and reports whether it has failed.
func (s *Service) letGo(ctx context.Context, id block.VolumeID) (ended bool) {
	d, err := s.cfg.Attacher.Find(ctx, id)
	if err != nil || d.Condition.State != Waiting {
		return isNotFound(err) || err == nil && d.Condition.State == Failed
	}
	s.cfg.Log.Warn("failing a device: its file system stopped after an error and no server answers", "volume_id", id, "device", d.Path)
	ctx, cancel := context.WithTimeout(ctx, detachTimeout)
	defer cancel()
	err = s.cfg.Attacher.Fail(ctx, id, "its file system had stopped after an error, and it was unstaged while no server answered")
	if err == nil || errors.Is(err, block.ErrInUse) { // the mount holds it until unmounted
		return true
	}
	s.cfg.Log.Warn("cannot fail the device", "volume_id", id, "device", d.Path, "err", err)
	return false
}

// stopped reports whether a file system rejects writes, using only queries that need no device I/O.
// Only its own report of a stop counts: after any other error a server may return and the dirty
// data be saved.
func (s *Service) stopped(f *flight, d Device, e mount.Entry) bool {
	if e.SuperReadOnly {
		return true
	}
	ctx, cancel := context.WithTimeout(f.ctx, stoppedTimeout)
	defer cancel()
	u, err := s.askUsage(ctx, d, e.Point)
	// Stage checks ext4 before mounting it, so any counted errors are newer than the mount.
	return errors.Is(err, mount.ErrShutDown) || err == nil && u.Errors > 0 && e.StopsOnError
}

// stoppedTimeout is the timeout for asking a file system whether it has stopped.
const stoppedTimeout = time.Second

// hide removes the mounts at a staging path, and the files of raw block staging.
func (s *Service) hide(f *flight, r stageRequest) error {
	if err := s.clear(f, r.marker()); err != nil {
		return err
	}
	if err := s.clear(f, r.point); err != nil {
		return err
	}
	return s.cfg.Mounter.Remove(r.marker())
}
