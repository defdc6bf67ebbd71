package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/gabion-storage/gabion/bench/internal/peer"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/test/cluster"
)

const (
	// coolDown lets the old replica's space be freed, and the servers notice that clients are idle.
	coolDown    = 5 * time.Second
	moveTimeout = 10 * time.Minute
)

// rebuildBench moves one replica of a volume back and forth between two servers. A drain
// starts each move. For a rebuild, the drained server is stopped first.
type rebuildBench struct {
	config
	api           metapb.MetadataClient
	volume        peer.Volume
	load          load
	job           job
	image         string // the primary's
	holder, spare *cluster.Server
}

// rebuildRound holds the figures of one round, in MiB/s and microseconds.
type rebuildRound struct{ cp, idle, loaded, p99Before, p99During float64 }

func runRebuild(ctx context.Context, c config, s *storage) (err error) {
	c.size, c.length = cmp.Or(c.size, usualSize), cmp.Or(c.length, usualLength)
	g, err := startCluster(ctx, s, 3, &peer.Gabion{Binary: c.binary, IOMode: cmp.Or(c.mode, "auto"), Moves: true})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, g.close()) }()
	b := &rebuildBench{config: c, api: g.api}
	if err := b.start(ctx, g); err != nil {
		return err
	}

	what := "rebuild"
	if c.drain {
		what = "drain"
	}
	var speed, loaded, latency []float64
	for i := range c.rounds {
		r, err := b.round(ctx)
		if err != nil {
			return err
		}
		fmt.Printf("round %d/%d: cp %.0f MiB/s; %s %.0f MiB/s idle, %.0f under load; write p99 %.0f µs before, %.0f during\n",
			i+1, c.rounds, r.cp, what, r.idle, r.loaded, r.p99Before, r.p99During)
		speed, loaded, latency = append(speed, r.idle/r.cp), append(loaded, r.loaded/r.idle), append(latency, r.p99During/r.p99Before)
	}
	fmt.Printf("idle %s ÷ cp: %.2f (a rebuild's target: ≥ 0.8)\n", what, median(speed))
	fmt.Printf("%s under load ÷ idle: %.2f (target ≥ 0.4)\nwrite p99 during ÷ before: %.2f (target ≤ 5)\n", what, median(loaded), median(latency))
	return b.volume.(peer.Checker).Check(ctx)
}

func (b *rebuildBench) start(ctx context.Context, g *ownCluster) (err error) {
	if b.job, err = loadJob(b.jobsDir, writeDepth1); err != nil {
		return err
	}
	if b.volume, b.load, err = filledVolume(ctx, b.config, g, "bench", b.size); err != nil {
		return err
	}
	images, err := b.volume.(peer.Imager).Images()
	if err != nil {
		return err
	}
	b.load.targets[0].PIDs = nil // some of these servers will be stopped
	b.image, b.holder = images[0], g.Servers[2]
	b.spare, err = g.AddServer(ctx, b.holder.Rack)
	return err
}

func (b *rebuildBench) round(ctx context.Context) (r rebuildRound, err error) {
	if err := b.prepare(ctx); err != nil {
		return r, err
	}
	if r.cp, err = b.cp(ctx); err != nil {
		return r, err
	}
	if r.idle, err = b.move(ctx); err != nil {
		return r, err
	}
	if err := b.prepare(ctx); err != nil {
		return r, err
	}
	before, err := b.load.run(ctx, b.job.lasting(b.length))
	if err != nil {
		return r, err
	}
	moving, stop := context.WithCancelCause(ctx)
	var mover errgroup.Group
	mover.Go(func() (err error) {
		defer stop(errEnough)
		r.loaded, err = b.move(ctx)
		return err
	})
	during, err := b.load.run(moving, b.job.lasting(moveTimeout))
	err = errors.Join(err, mover.Wait())
	r.p99Before, r.p99During = before.P99Micros, during.P99Micros
	return r, err
}

// prepare readies the cluster for the next move. For a rebuild, it starts the spare server and stops
// the holder of the replica.
func (b *rebuildBench) prepare(ctx context.Context) error {
	if b.drain {
		time.Sleep(coolDown)
		return nil
	}
	select {
	case <-b.spare.Exited():
		if err := b.spare.Start(ctx); err != nil {
			return err
		}
	default:
	}
	if err := b.awaitNoImpairment(ctx); err != nil {
		return err
	}
	if err := b.holder.Stop(); err != nil {
		return err
	}
	return awaitState(ctx, "the replica on the stopped server is marked out", func() bool {
		// The call fails while the servers elect a leader.
		state, _ := b.api.GetVolume(ctx, &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Name: "bench"}})
		return slices.ContainsFunc(state.GetReplicas(), func(m *metapb.Replica) bool { return m.GetState() != metapb.Replica_IN })
	})
}

// awaitNoImpairment waits until every disk may receive a replica. The restarts of several rounds make
// a server count as flapping for a while.
func (b *rebuildBench) awaitNoImpairment(ctx context.Context) error {
	return awaitState(ctx, "no disk is impaired", func() bool {
		list, err := b.api.ListDisks(ctx, &metapb.ListDisksRequest{})
		return err == nil && !slices.ContainsFunc(list.GetDisks(), (*metapb.Disk).Impaired)
	})
}

// awaitState polls the cluster for at most moveTimeout.
func awaitState(ctx context.Context, what string, reached func() bool) error {
	ctx, cancel := context.WithTimeout(ctx, moveTimeout)
	defer cancel()
	for wait.Sleep(ctx, coolDown/2) {
		if reached() {
			return nil
		}
	}
	return fmt.Errorf("waiting until %s: %w", what, ctx.Err())
}

// cp copies the primary's image durably to the spare server's file system, and returns MiB/s.
func (b *rebuildBench) cp(ctx context.Context) (float64, error) {
	to, began := filepath.Join(filepath.Dir(b.spare.Disks[0]), "copy"), time.Now()
	for _, command := range [][]string{{"cp", b.image, to}, {"sync", to}} {
		if out, err := exec.CommandContext(ctx, command[0], command[1:]...).CombinedOutput(); err != nil {
			return 0, fmt.Errorf("%s: %w: %s", command[0], err, out)
		}
	}
	return b.speedSince(began), os.Remove(to)
}

// move moves the replica to the spare server, and returns MiB/s.
func (b *rebuildBench) move(ctx context.Context) (float64, error) {
	ctx, cancel := context.WithTimeout(ctx, moveTimeout)
	defer cancel()
	if _, err := b.api.Drain(ctx, &metapb.DrainRequest{Node: b.spare.Node, Undo: true}); err != nil {
		return 0, err
	}
	began := time.Now()
	if _, err := b.api.Drain(ctx, &metapb.DrainRequest{Node: b.holder.Node}); err != nil {
		return 0, err
	}
	for {
		list, err := b.api.ListDisks(ctx, &metapb.ListDisksRequest{})
		if err != nil {
			return 0, err
		}
		if !slices.ContainsFunc(list.GetDisks(), func(d *metapb.Disk) bool { return d.GetExtentGroups() > 0 }) {
			b.holder, b.spare = b.spare, b.holder
			return b.speedSince(began), nil
		}
		// Poll at 2 % of the time so far, so that polling neither blurs nor disturbs the result.
		time.Sleep(max(10*time.Millisecond, time.Since(began)/50))
	}
}

func (b *rebuildBench) speedSince(began time.Time) float64 {
	return float64(b.size) / (1 << 20) / time.Since(began).Seconds()
}
