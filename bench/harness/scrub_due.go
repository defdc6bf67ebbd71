package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/gabion-storage/gabion/bench/internal/peer"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// lightRate is the reads per second of a client that counts as active, but hardly uses its disk.
const lightRate = 100

// runDueScrub compares the speed of a scheduled scrub beside a light client with its idle speed.
// The interval is so short that every scrub is short of time.
func runDueScrub(ctx context.Context, c config, s *storage) (err error) {
	g, err := startCluster(ctx, s, cmp.Or(c.replicas, 3), &peer.Gabion{Binary: c.binary, IOMode: cmp.Or(c.mode, "auto"), ServerFlags: []string{"--scrub-interval", "10ms"}})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, g.close()) }()
	reads, err := loadJob(c.jobsDir, readDepth1)
	if err != nil {
		return err
	}
	_, client, err := filledVolume(ctx, c, g, "bench", cmp.Or(c.size, usualSize))
	if err != nil {
		return err
	}

	var ratios []float64
	for i := range c.rounds {
		idle, err := nextScrubSpeed(ctx, g.api)
		if err != nil {
			return err
		}
		var loaded float64
		var observer errgroup.Group
		scrubbing, stop := context.WithCancelCause(ctx)
		observer.Go(func() (err error) {
			defer stop(errEnough)
			loaded, err = nextScrubSpeed(ctx, g.api)
			return err
		})
		during, err := client.run(scrubbing, reads.lasting(moveTimeout).with(fmt.Sprint("rate_iops=", lightRate)))
		if err := errors.Join(err, observer.Wait()); err != nil {
			return err
		}
		fmt.Printf("round %d/%d: scrub %.0f MiB/s idle, %.0f beside %d reads a second; read p99 %.0f µs\n",
			i+1, c.rounds, idle, loaded, lightRate, during.P99Micros)
		ratios = append(ratios, loaded/idle)
	}
	fmt.Printf("due scrub beside a light client ÷ idle: %.2f (target ≥ 0.5)\n", median(ratios))
	return nil
}

// nextScrubSpeed returns the MiB/s of a complete scrub that starts after the servers have noticed
// whether clients are active.
func nextScrubSpeed(ctx context.Context, api metapb.MetadataClient) (float64, error) {
	var last *metapb.Scrub
	earliest := time.Now().Add(coolDown).UnixNano()
	err := awaitState(ctx, "a scheduled scrub has finished", func() bool {
		state, err := api.GetVolume(ctx, &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Name: "bench"}})
		last = state.GetVolume().GetIntegrity().GetLast()
		return err == nil && last.GetStartedAt() >= earliest && !last.GetPartial()
	})
	if err != nil {
		return 0, err
	}
	return float64(last.GetChecked()) / mib / time.Duration(last.GetFinishedAt()-last.GetStartedAt()).Seconds(), nil
}
