package replica

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
)

// Prepare checks a directory as Open would, formats it if it is empty, and returns its disk's id.
// It does not put the disk into service. Like Add, it blocks for as long as that disk hangs.
func (s *Store) Prepare(path string) (block.DiskID, error) {
	return s.openNew(path, func(sl *slot) error { return errors.Join(s.checkNew(sl), sl.disk.Close()) })
}

// Add durably puts a directory into service, and returns its disk's id. It is idempotent.
func (s *Store) Add(path string) (block.DiskID, error) {
	return s.openNew(path, func(sl *slot) error {
		if err := s.insert(sl); err != nil {
			return errors.Join(err, sl.disk.Close())
		}
		s.cfg.Log.Info("disk added", "path", path)
		return nil
	})
}

// openNew returns the id of the disk at path. If the path is not in service, it opens the disk in a
// new slot and passes that on to use.
func (s *Store) openNew(path string, use func(*slot) error) (block.DiskID, error) {
	for _, r := range s.Reports() {
		switch {
		case r.Path != path:
		case r.Online:
			return r.ID, nil
		default:
			return block.DiskID{}, fmt.Errorf("%w: this path has a failed disk: %s", block.ErrInUse, r.Problem)
		}
	}
	sl := s.newSlot(path, block.DiskID{})
	sl.ended = true // nothing is known about its time out of service
	if err := s.openSlot(sl); err != nil {
		return block.DiskID{}, err
	}
	id := sl.id
	return id, use(sl)
}

// checkNew refuses a slot whose path or disk the store already has, even as a failed disk.
func (s *Store) checkNew(sl *slot) error {
	for _, r := range s.Reports() {
		if r.ID == sl.id || r.Path == sl.path {
			return fmt.Errorf("%w: %s holds disk %s: mount it at %s again, or run `gabion disk remove %s` first",
				block.ErrInUse, sl.path, sl.id, r.Path, r.ID)
		}
	}
	return nil
}

func (s *Store) insert(sl *slot) error {
	s.knownMu.Lock()
	defer s.knownMu.Unlock()
	if err := s.checkNew(sl); err != nil {
		return err
	}
	id := sl.id
	if err := s.record(sl.path, knownDisk{id, added}); err != nil {
		return err
	}
	s.mu.Lock()
	s.slots = append(s.slots, sl)
	if s.monitor != nil {
		s.monitor(sl)
	}
	s.mu.Unlock()
	s.cfg.Changed(id)
	return nil
}

// Remove durably takes a disk out of service, if the store has it, and deletes nothing on it. The
// caller knows that no volume depends on the disk. Its files are closed in the background, because
// it may hang; see AwaitClosed.
func (s *Store) Remove(id block.DiskID) error {
	s.knownMu.Lock()
	defer s.knownMu.Unlock()
	i := slices.IndexFunc(s.Reports(), func(r Report) bool { return r.ID == id })
	if i < 0 {
		return nil
	}
	sl, closed := s.slots[i], make(chan struct{})
	if err := s.record(sl.path, knownDisk{id, removed}); err != nil {
		return err
	}
	s.mu.Lock()
	s.slots, s.closing[id] = slices.Delete(s.slots, i, i+1), closed
	sl.stop()
	s.mu.Unlock()
	s.cfg.Changed(id)
	go func() {
		defer close(closed)
		s.closeRemoved(sl, id)
	}()
	return nil
}

// closeRemoved closes a removed disk. Its seats stay, because their fences apply if it returns.
func (s *Store) closeRemoved(sl *slot, id block.DiskID) {
	sl.tasks.Wait()
	if d := s.current(sl); d != nil {
		if err := d.Close(); err != nil {
			s.cfg.Log.Warn("cannot sync a removed disk", "path", sl.path, "err", err)
		}
	}
	s.cfg.Log.Info("disk removed", "disk_id", id.String(), "path", sl.path)
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.closing, id)
}

// AwaitClosed waits until the store has no open file on a removed disk. It returns ErrUnavailable
// if the disk is still in service.
func (s *Store) AwaitClosed(ctx context.Context, id block.DiskID) error {
	s.mu.Lock()
	closed, inService := s.closing[id], slices.ContainsFunc(s.slots, func(sl *slot) bool { return sl.id == id })
	s.mu.Unlock()
	switch {
	case inService:
		return fmt.Errorf("%w: disk %s is still in service", block.ErrUnavailable, id)
	case closed == nil:
		return nil
	}
	select {
	case <-closed:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}
