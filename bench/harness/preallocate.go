package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"github.com/gabion-storage/gabion/bench/internal/peer"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const firstWriteBlock = 4096

// runPreallocate compares first writes to a preallocated volume with overwrites of a filled one.
func runPreallocate(ctx context.Context, c config, s *storage) (err error) {
	g, err := startCluster(ctx, s, cmp.Or(c.replicas, 3), &peer.Gabion{Binary: c.binary, IOMode: cmp.Or(c.mode, "direct")})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, g.close()) }()
	var ratios []float64
	for i := range c.rounds {
		rates := map[bool]float64{}
		for _, preallocated := range []bool{i%2 == 0, i%2 != 0} { // they take turns in going first
			if rates[preallocated], err = writeEachBlock(ctx, c, g, fmt.Sprintf("round%d-%t", i, preallocated), preallocated); err != nil {
				return err
			}
		}
		fmt.Printf("round %d/%d: first writes %.0f IOPS, overwrites %.0f IOPS\n", i+1, c.rounds, rates[true], rates[false])
		ratios = append(ratios, rates[true]/rates[false])
	}
	fmt.Printf("IOPS of first writes to a preallocated volume ÷ overwrites: %.2f\n", median(ratios))
	return nil
}

// writeEachBlock preallocates or fills a new volume, and returns the IOPS of writing each of its
// blocks once, in random order.
func writeEachBlock(ctx context.Context, c config, g *ownCluster, name string, preallocated bool) (rate float64, err error) {
	jobs, err := loadJobs(c.jobsDir)
	if err != nil {
		return 0, err
	}
	size := cmp.Or(c.size, 256*mib)
	v, err := g.Create(ctx, name, size)
	if err != nil {
		return 0, err
	}
	defer func() { err = errors.Join(err, v.Delete(ctx), g.disks.trim(ctx)) }()
	l, preparation := load{targets: []peer.Target{v.Target()}, size: size}, jobs[fill].lasting(0)
	if preallocated {
		preparation = jobs[writeDepth1].counting(1) // preallocation starts with the first write
	}
	if _, err = l.run(ctx, preparation); err == nil && preallocated {
		err = g.preallocate(ctx, name)
	}
	if err != nil {
		return 0, err
	}
	sample, err := l.run(ctx, jobs[writeDepth32].counting(size/firstWriteBlock).with("random_generator=lfsr", "end_fsync=1"))
	return sample.IOPS, err
}

// preallocate turns the policy on, and waits until the volume is complete.
func (c *ownCluster) preallocate(ctx context.Context, name string) error {
	if err := c.command(ctx, "volume", "set", name, "--preallocate"); err != nil {
		return err
	}
	return retry(ctx, func() error {
		v, err := c.api.GetVolume(ctx, &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Name: name}})
		if p := v.GetPreallocation(); err == nil && (p.GetTotal() == 0 || p.GetReady() < p.GetTotal()) {
			return fmt.Errorf("volume %s has preallocated %d of %d bytes", name, p.GetReady(), p.GetTotal())
		}
		return err
	})
}
