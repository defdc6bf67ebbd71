package replica

import (
	"context"
	"sync"
	"time"

	"github.com/cenkalti/backoff/v5"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image"
)

// Run monitors the disks, reopens failed ones and collects garbage until ctx ends. A hanging disk
// blocks only its own goroutines. Run abandons those at shutdown, so that volumes on the other
// disks can still be closed.
func (s *Store) Run(ctx context.Context) error {
	var wg sync.WaitGroup
	for _, sl := range s.slots {
		wg.Go(func() { s.watch(ctx, sl) })
		wg.Go(func() { s.collectLoop(ctx, sl) })
		wg.Go(func() { s.spaceLoop(ctx, sl) })
		wg.Go(func() { s.measureLoop(ctx, sl) })
		wg.Go(func() { s.closeIdleLoop(ctx, sl) })
	}
	<-ctx.Done()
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
		if !sleep(ctx, delays.NextBackOff()) {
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
	tick := time.NewTicker(checkEvery)
	defer tick.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-d.Failed():
			s.retire(sl, d)
			return
		case <-tick.C:
			if d.Check() == nil {
				s.refresh(sl, d)
			}
		}
	}
}

// retire closes an instance that has ended.
func (s *Store) retire(sl *slot, d *image.Disk) {
	err := d.Err()
	s.cfg.Log.Error("disk failed; it will be reopened", "disk_id", d.ID().String(), "path", sl.path, "err", err)
	s.mu.Lock()
	sl.disk, sl.claimed, sl.problem, sl.ended = nil, block.DiskID{}, err, true
	s.mu.Unlock()
	s.cfg.Changed(sl.id)
	if err := d.Close(); err != nil {
		s.cfg.Log.Debug("cannot close a failed disk", "path", sl.path, "err", err)
	}
}

func (s *Store) refresh(sl *slot, d *image.Disk) {
	if u, err := d.Usage(); err == nil {
		s.mu.Lock()
		sl.usage = u
		s.mu.Unlock()
	}
}

// spaceLoop signals when the disk has free space again. It polls often, but only after an
// out-of-space error, and at least once after each.
func (s *Store) spaceLoop(ctx context.Context, sl *slot) {
	for sleep(ctx, starvedEvery) {
		d := s.current(sl)
		if d == nil || !sl.starved.Load() {
			continue
		}
		if u, err := d.Usage(); err == nil && u.Available > 0 && sl.starved.CompareAndSwap(true, false) {
			s.cfg.Space()
		}
	}
}

// sleep reports false if ctx ended first.
func sleep(ctx context.Context, d time.Duration) bool {
	t := time.NewTimer(d)
	defer t.Stop()
	select {
	case <-t.C:
		return true
	case <-ctx.Done():
		return false
	}
}
