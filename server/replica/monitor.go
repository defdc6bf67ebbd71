package replica

import (
	"context"
	"errors"
	"iter"
	"sync"
	"time"

	"github.com/cenkalti/backoff/v7"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/fill"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/server/image"
	"github.com/gabion-storage/gabion/server/replica/internal/meter"
)

// Run monitors the disks, reopens failed ones and collects garbage until ctx ends. A hanging disk
// blocks only its own goroutines. Run abandons those at shutdown, so that volumes on the other
// disks can still be closed.
func (s *Store) Run(ctx context.Context) error {
	var wg sync.WaitGroup
	s.mu.Lock()
	s.monitor = func(sl *slot) {
		ctx, stop := context.WithCancel(ctx)
		sl.stop = stop
		for _, task := range []func(context.Context, *slot){
			s.watch, s.collectLoop, s.tidyLoop, s.damageLoop, s.spaceLoop, s.measureLoop,
			s.closeIdleLoop, s.checkpointLoop, s.trimLoop, s.probeLoop, s.defragmentLoop, s.preallocateLoop,
		} {
			sl.tasks.Go(func() { task(ctx, sl) })
		}
		wg.Go(sl.tasks.Wait)
	}
	for _, sl := range s.slots {
		s.monitor(sl)
	}
	s.mu.Unlock()
	<-ctx.Done()
	s.mu.Lock()
	s.monitor = nil
	s.mu.Unlock()
	if !within(leaveLimit, &wg) {
		s.cfg.Log.Warn("a disk is not responding; stopping without waiting for it")
	}
	return nil
}

// watch keeps one disk open. The backoff also applies to a disk that opens but fails on first use,
// because every reopening causes a takeover of its volumes.
func (s *Store) watch(ctx context.Context, sl *slot) {
	if sl.late != nil && <-sl.late == nil {
		s.announce(sl)
	}
	delays := backoff.ExponentialBackOff{InitialInterval: reopenFirst, Multiplier: 2, MaxInterval: reopenLongest}
	for ctx.Err() == nil {
		if d := s.current(sl); d != nil {
			opened := time.Now()
			s.guard(ctx, sl, d)
			if time.Since(opened) >= soundAfter {
				delays.Reset()
			}
			continue
		}
		if !wait.Sleep(ctx, delays.NextBackOff()) {
			return
		}
		if s.openSlot(sl) == nil {
			s.announce(sl)
		}
	}
}

// announce reports a disk that was opened after start-up.
func (s *Store) announce(sl *slot) {
	if err := s.remember(); err != nil {
		s.cfg.Log.Error("cannot record the disks' paths", "path", sl.path, "err", err)
	}
	s.cfg.Changed(sl.id)
}

// guard monitors an instance until it has failed and is closed, or until ctx ends.
func (s *Store) guard(ctx context.Context, sl *slot, d *image.Disk) {
	tick := time.Tick(checkEvery)
	for {
		select {
		case <-ctx.Done():
			return
		case <-d.Failed():
			s.retire(sl, d)
			return
		case <-tick:
			_ = d.Check() // a failure closes d.Failed
		}
	}
}

// retire closes an instance that has ended.
func (s *Store) retire(sl *slot, d *image.Disk) {
	err := d.Err()
	s.cfg.Log.Error("disk failed; it will be reopened", "disk_id", d.ID().String(), "path", sl.path, "err", err)
	s.mu.Lock()
	sl.disk, sl.claimed, sl.problem, sl.ended = nil, block.DiskID{}, err, true
	sl.failures.add(err, s.cfg.Clock.Now())
	sl.integrity = sl.integrity.Add(d.Integrity())
	s.mu.Unlock()
	s.cfg.Changed(sl.id)
	if err := d.Close(); err != nil {
		s.cfg.Log.Debug("cannot close a failed disk", "path", sl.path, "err", err)
	}
}

// every yields a slot's disk after each pause, unless it has failed, until ctx ends.
func (s *Store) every(ctx context.Context, pause time.Duration, sl *slot) iter.Seq[*image.Disk] {
	return func(yield func(*image.Disk) bool) {
		for wait.Sleep(ctx, pause) {
			if d := s.current(sl); d != nil && !yield(d) {
				return
			}
		}
	}
}

// spaceLoop keeps a disk's free space up to date.
func (s *Store) spaceLoop(ctx context.Context, sl *slot) {
	for d := range s.every(ctx, starvedEvery, sl) {
		s.refresh(sl, d)
	}
}

// refresh measures free space, and then signals a crossed threshold, and free space after an
// out-of-space error.
func (s *Store) refresh(sl *slot, d *image.Disk) {
	now, err := d.Usage()
	if err != nil {
		return
	}
	s.mu.Lock()
	before := sl.usage
	sl.usage = now
	s.mu.Unlock()
	if s.cfg.Filled != nil && (full(before) != full(now) || s.aboveHighWater(before) != s.aboveHighWater(now)) {
		s.cfg.Filled()
	}
	if now.Available > 0 && sl.starved.CompareAndSwap(true, false) {
		s.cfg.Space()
	}
}

func full(u image.Usage) bool { return u.Available < u.Capacity/100 }

func (s *Store) aboveHighWater(u image.Usage) bool {
	return float64(u.Capacity-u.Available) > s.cfg.HighWater*float64(u.Capacity)
}

// See "Failing disks" in DESIGN.md.
const (
	failingAfter  = 3 // failures
	shortestDoubt = 15 * time.Second
	failureMemory = time.Hour
)

// failures is a disk's latest series of ended instances and refused replicas.
type failures struct {
	count       int
	first, last time.Duration // on the store's clock
	err         error         // of the last
}

func (f *failures) add(err error, now time.Duration) {
	if f.count == 0 || now-f.last >= failureMemory {
		*f = failures{first: now}
	}
	f.count, f.last, f.err = f.count+1, now, err
}

// verdict returns the last error of a disk that is failing, and otherwise "".
func (f *failures) verdict(now time.Duration) string {
	if f.count < failingAfter || now-f.last >= min(max(f.last-f.first, shortestDoubt), failureMemory) {
		return ""
	}
	return f.err.Error()
}

// noteRefusal counts an error in opening or creating the image, if the disk is to blame. A disk that
// has room can still lack inodes or quota.
func (rep *Replica) noteRefusal(err error) {
	s := rep.store
	u, ended := rep.disk.Usage() // retire counts an instance that has ended
	if ended == nil && (errors.Is(err, block.ErrIO) || errors.Is(err, block.ErrNoSpace) && !s.aboveHighWater(u)) {
		s.mu.Lock()
		defer s.mu.Unlock()
		rep.slot.failures.add(err, s.cfg.Clock.Now())
	}
}

const (
	measureEvery  = time.Second           // the shortest pause between two passes over a disk's images
	pausePerPass  = 50                    // the pause as a multiple of the pass's duration
	scanPerPass   = 40 * time.Millisecond // for reading extent maps
	hurriedPasses = 5                     // after a large change, whose scans may take several
)

// ImageSpace is the space of an image, taking shared blocks into account.
type ImageSpace = meter.Space

// measured is the space that the images of a disk took at the last measurement. The maps are
// replaced as a whole.
type measured struct {
	used           map[block.VolumeID]int64
	spaces         map[block.VolumeID]*ImageSpace
	preallocations map[block.VolumeID]image.Preallocation
}

// measureLoop tracks the space that each volume uses on the disk.
func (s *Store) measureLoop(ctx context.Context, sl *slot) {
	m := meter.New(s.cfg.Geometry, s.cfg.Relatives)
	var pace pacing
	for d := range s.every(ctx, measureEvery, sl) {
		s.mu.Lock()
		usage := sl.usage
		s.mu.Unlock()
		began := time.Now()
		if !pace.begin(began, usage) {
			continue
		}
		used, spaces := m.Measure(d, scanPerPass)
		pace.restsUntil = time.Now().Add(min(pausePerPass*time.Since(began), time.Minute))
		now := measured{used, spaces, s.preallocations(d)}
		s.mu.Lock()
		sl.images = now
		s.mu.Unlock()
	}
}

// pacing decides when a disk's images are measured.
type pacing struct {
	restsUntil time.Time
	available  int64 // at the start of the last pass
	hurried    int   // the passes that are still to run without a rest
}

// begin reports whether a pass begins now. The rest ends early when the free space has changed by
// more than the account of space allows for.
func (p *pacing) begin(now time.Time, u image.Usage) bool {
	if max(u.Available-p.available, p.available-u.Available) > fill.Bytes(u.Capacity, fill.Margin) {
		p.hurried = hurriedPasses
	}
	if p.hurried == 0 && now.Before(p.restsUntil) {
		return false
	}
	p.available, p.hurried = u.Available, max(0, p.hurried-1)
	return true
}
