package replica

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/faultpoint"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/server/image"
)

var errHangs = fmt.Errorf("%w: the disk is not responding; it will be used when it responds", block.ErrUnavailable)

// openAll opens the disks and returns the errors that need the operator.
func (s *Store) openAll() error {
	var wg sync.WaitGroup
	for _, sl := range s.slots {
		opened := make(chan error, 1)
		sl.late = opened
		sl.tasks.Add(1)
		wg.Go(func() {
			defer sl.tasks.Done()
			opened <- s.openSlot(sl)
		})
	}
	within(openLimit, &wg)
	var errs []error
	for _, sl := range s.slots {
		select {
		case err := <-sl.late:
			sl.late = nil
			if preventsStart(err) && slices.Contains(s.cfg.Paths, sl.path) {
				errs = append(errs, err)
			}
		default:
			s.cfg.Log.Error("disk cannot be used", "path", sl.path, "err", errHangs)
		}
	}
	return errors.Join(errs...)
}

// within waits for goroutines that may hang on a disk forever. It returns false on timeout.
func within(limit time.Duration, wg *sync.WaitGroup) bool {
	ctx, cancel := context.WithTimeout(context.Background(), limit)
	defer cancel()
	return wait.For(ctx, wg.Wait)
}

// preventsStart reports whether an error of openSlot suggests a wrong configuration. A full or
// damaged disk must not take the other disks down with it.
func preventsStart(err error) bool {
	return err != nil && !transient(err) && !errors.Is(err, block.ErrNoSpace) && !errors.Is(err, block.ErrCorrupt)
}

// transient reports whether a disk may become usable without a restart.
func transient(err error) bool {
	return errors.Is(err, block.ErrIO) || errors.Is(err, block.ErrUnavailable) || errors.Is(err, errNotFormatted)
}

// openSlot opens the disk at the slot's path as the slot's current instance.
func (s *Store) openSlot(sl *slot) error {
	d, err := s.openDisk(sl)
	var u image.Usage
	var hw hardware
	if err == nil {
		if u, err = d.Usage(); err == nil {
			hw, err = s.inspect(sl.path)
		}
		if err != nil {
			err = errors.Join(fmt.Errorf("disk %s: %w", sl.path, err), d.Close())
			d = nil
		}
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	sl.disk, sl.problem, sl.usage, sl.hardware = d, err, u, hw
	if err != nil {
		sl.claimed = block.DiskID{}
		s.cfg.Log.Error("disk cannot be used", "path", sl.path, "err", err)
		return err
	}
	sl.id = d.ID()
	s.cfg.Log.Info("disk opened", "disk_id", d.ID().String(), "path", sl.path, "instance", d.Incarnation().Instance.String())
	return nil
}

func (s *Store) openDisk(sl *slot) (*image.Disk, error) {
	if err := s.cfg.Fault.Hit(faultpoint.DiskOpen, sl.path); err != nil {
		return nil, fmt.Errorf("disk %s: %w", sl.path, err)
	}
	id, err := image.Probe(s.cfg.FS, sl.path)
	switch {
	case errors.Is(err, block.ErrNotFound) && !sl.id.IsZero():
		return nil, fmt.Errorf("disk %s: %w: expected disk %s here, but found no disk; mount its file system there (the server "+
			"then opens it automatically), or run `gabion disk replace %s` if it was swapped for an empty one",
			sl.path, block.ErrUnavailable, sl.id, sl.id)
	case errors.Is(err, block.ErrNotFound):
		id, err = s.format(sl.path)
	}
	if err != nil {
		return nil, err
	}
	if other := s.claim(sl, id.Disk); other != "" {
		return nil, fmt.Errorf("disk %s: %w: %s is also disk %s; name each disk once, and never copy one onto another",
			sl.path, block.ErrInUse, other, id.Disk)
	}
	reserve, err := s.reserve(sl.path)
	if err != nil {
		return nil, fmt.Errorf("disk %s: %w", sl.path, err)
	}
	d, err := image.Open(s.cfg.FS, image.Config{
		Path: sl.path, Cluster: s.cfg.Cluster, Epoch: s.cfg.Epoch, Geometry: s.cfg.Geometry, Mode: s.cfg.Mode,
		Reserve: reserve, InstanceFile: filepath.Join(s.cfg.StateDir, "disk-"+id.Disk.String()+".json"),
		Ended: sl.ended, Boot: s.cfg.Boot, Process: s.cfg.Process, Log: s.cfg.Log, Fault: s.cfg.Fault, Cache: s.cache,
		Hooks: &image.Hooks{Go: s.cfg.Go, FoundDamage: func() { wake(sl.damage) }, UnshareBelow: s.cfg.UnshareBelow},
	})
	if err != nil {
		return nil, fmt.Errorf("disk %s: %w", sl.path, err)
	}
	return d, nil
}

// errNotFormatted marks a refusal by Config.MayFormat, which a later mount can resolve.
var errNotFormatted = errors.New("not formatted")

func (s *Store) format(path string) (image.Identity, error) {
	if s.cfg.MayFormat != nil {
		if err := s.cfg.MayFormat(path); err != nil {
			return image.Identity{}, fmt.Errorf("disk %s: %w: %w", path, errNotFormatted, err)
		}
	}
	return image.Init(s.cfg.FS, path, s.cfg.Cluster, s.cfg.Geometry)
}

func (s *Store) inspect(path string) (hardware, error) {
	dir, err := s.cfg.FS.OpenDir(path)
	if err != nil {
		return hardware{}, err
	}
	defer dir.Close()
	where, err := dir.Identity()
	if err != nil || s.cfg.TypeOf == nil {
		return hardware{device: where.Device}, err
	}
	return hardware{where.Device, s.cfg.TypeOf(where.Device)}, nil
}

// claim assigns a disk to the slot, or returns the path of another slot that already has it.
func (s *Store) claim(sl *slot, id block.DiskID) string {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, other := range s.slots {
		if other != sl && other.claimed == id {
			return other.path
		}
	}
	sl.claimed = id
	return ""
}

// reserve keeps 2 % of a disk, at most 1 GiB, for index records, renames and operations that free
// space, all of which must work on a full disk.
func (s *Store) reserve(path string) (int64, error) {
	dir, err := s.cfg.FS.OpenDir(path)
	if err != nil {
		return 0, err
	}
	defer dir.Close()
	sp, err := dir.Space()
	return min(sp.Capacity/50, 1<<30), err
}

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
