package main

import (
	"context"
	"errors"
	"fmt"
	"runtime"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/gabion-storage/gabion/bench/internal/peer"
)

// state is the history that a volume has when a job starts.
type state int

const (
	blank         state = iota // never written
	filled                     // written once, sequentially
	writeThrough               // filled, and every write is durable when it is acknowledged
	idle                       // filled, and then unused for the length of -idle
	snapshotted                // filled, and all its blocks are shared with a snapshot
	resnapshotted              // filled, and snapshotted again before each round
)

// consumed reports whether a round destroys the state, so that each round needs a new volume.
func (s state) consumed() bool { return s == blank || s == snapshotted }

// cleanupTime bounds the deletion of volumes after an interrupt.
const cleanupTime = 10 * time.Second

var errNoSnapshots = peer.Unsupported("it has no snapshots")

// subject is the volumes of one peer in one case.
type subject struct {
	*contender
	load
	volumes []peer.Volume
}

// prepare creates the volumes of a case and brings them into its state, except for the pause and
// the snapshot, which are part of a round. The caller must release the subject, also after an error.
func (r *runner) prepare(ctx context.Context, b benchCase, c *contender) (*subject, error) {
	s := &subject{contender: c, load: load{size: b.size, devices: append(c.disks.devices(), c.info.Devices...), replicas: c.info.Replicas}}
	if b.state == blank && c.info.Reused {
		return s, peer.Unsupported("it cannot create a blank volume")
	}
	for range b.volumes {
		v, err := c.Create(ctx, r.newName(), b.size)
		if err != nil {
			return s, err
		}
		s.volumes = append(s.volumes, v)
		if err := adapt(ctx, b, v); err != nil {
			return s, err
		}
		s.targets = append(s.targets, v.Target())
	}
	if b.state != blank {
		if _, err := s.run(ctx, r.jobs[fill].lasting(0)); err != nil {
			return s, fmt.Errorf("filling the volume: %w", err)
		}
	}
	err := s.route(ctx, b.transport)
	s.spreadDepths(b.depths)
	return s, err
}

// spreadDepths gives the volumes the depths in turn.
func (s *subject) spreadDepths(depths []int) {
	if len(depths) == 0 {
		return
	}
	for i, t := range s.targets {
		s.targets[i].Options = job(t.Options).with(fmt.Sprint("iodepth=", depths[i%len(depths)]))
	}
}

// adapt checks that a blank volume has the abilities that a case needs, and sets its durability.
func adapt(ctx context.Context, b benchCase, v peer.Volume) error {
	if _, ok := v.(peer.Router); !ok && b.transport != peer.Usual {
		return peer.Unsupported("it has no choice of transport")
	}
	if _, ok := v.(peer.Snapshotter); !ok && (b.state == snapshotted || b.state == resnapshotted) {
		return errNoSnapshots
	}
	if b.name == mixedCase && len(v.Target().Files) > 0 {
		return peer.Unsupported("it cannot divide a log of requests among its files")
	}
	if b.state != writeThrough {
		return nil
	}
	if w, ok := v.(peer.WriteThrougher); ok {
		return w.WriteThrough(ctx)
	}
	return peer.Unsupported("it has no write-through mode")
}

// route follows the fill, because Gabion's first client chooses the primary.
func (s *subject) route(ctx context.Context, t peer.Transport) (err error) {
	if t == peer.Usual {
		return nil
	}
	for i, v := range s.volumes {
		if s.targets[i], err = v.(peer.Router).Route(ctx, t); err != nil {
			return err
		}
	}
	return nil
}

// renewSnapshots takes another snapshot of each volume, if the state asks for that. The older ones
// stay, because a system may delete them in the background, during the round.
func (r *runner) renewSnapshots(ctx context.Context, b benchCase, s *subject) error {
	if b.state != resnapshotted {
		return nil
	}
	for _, v := range s.volumes {
		if err := v.(peer.Snapshotter).Snapshot(ctx, r.newName()); err != nil {
			return err
		}
	}
	return nil
}

// afterSnapshot takes a snapshot, calls measure, and adds what the snapshot has cost.
func (r *runner) afterSnapshot(ctx context.Context, s *subject, measure func() (Sample, error)) (Sample, error) {
	var cost SnapshotCost
	var err error
	if cost.FirstSeconds, err = r.timeSnapshot(ctx, s); err != nil {
		return Sample{}, err
	}
	usedBefore, err := s.disks.used()
	if err != nil {
		return Sample{}, err
	}
	sample, err := measure()
	if err != nil {
		return Sample{}, err
	}
	if cost.Fragments, err = s.fragments(); err != nil {
		return Sample{}, err
	}
	used, err := s.disks.used()
	if err != nil {
		return Sample{}, err
	}
	cost.SpaceBytes = (used - usedBefore) / int64(max(1, s.info.Replicas))
	cost.NextSeconds, err = r.timeSnapshot(ctx, s)
	sample.Snapshot = &cost
	return sample, err
}

func (r *runner) timeSnapshot(ctx context.Context, s *subject) (seconds float64, err error) {
	began := time.Now()
	err = s.volumes[0].(peer.Snapshotter).Snapshot(ctx, r.newName())
	return time.Since(began).Seconds(), err
}

// fragments counts the extents of one replica, or returns 0 if the peer has no image files.
func (s *subject) fragments() (total int, err error) {
	imager, ok := s.volumes[0].(peer.Imager)
	if !ok {
		return 0, nil
	}
	images, err := imager.Images()
	if err != nil {
		return 0, err
	}
	for _, image := range images {
		n, err := countFragments(image)
		if err != nil {
			return 0, err
		}
		total += n
	}
	return total, nil
}

// check fails if the last round was not a valid measurement.
func (s *subject) check(ctx context.Context) error {
	for _, v := range s.volumes {
		if checker, ok := v.(peer.Checker); ok {
			if err := checker.Check(ctx); err != nil {
				return err
			}
		}
	}
	return nil
}

// release deletes the volumes and returns their memory. After an interrupt it still tries for a
// while, because some peers outlive the run.
func (s *subject) release(ctx context.Context) error {
	if ctx.Err() != nil {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(context.WithoutCancel(ctx), cleanupTime)
		defer cancel()
	}
	var deletions errgroup.Group
	deletions.SetLimit(runtime.NumCPU()) // each starts processes
	for _, v := range s.volumes {
		deletions.Go(func() error { return v.Delete(ctx) })
	}
	return errors.Join(deletions.Wait(), s.disks.trim(ctx))
}
