package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/gabion-storage/gabion/bench/internal/peer"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const (
	scrubBlocks    = 50
	scrubBlockSize = 4096
	// scrubStride is the default size of an extent group, so each scattered block allocates one.
	scrubStride = 1 << 30
)

// scrubTimes holds the duration of `gabion volume scrub`, that of the scrub itself, and the servers'
// CPU time during the command, in milliseconds.
type scrubTimes struct{ command, recorded, cpu float64 }

func runScrub(ctx context.Context, c config, s *storage) error {
	if err := runScatteredScrub(ctx, c, s); err != nil {
		return err
	}
	return runDueScrub(ctx, c, s)
}

// runScatteredScrub compares the scrubs of two volumes with the same data, adjacent in one and
// scattered in the other.
func runScatteredScrub(ctx context.Context, c config, s *storage) (err error) {
	g, err := startCluster(ctx, s, cmp.Or(c.replicas, 3), &peer.Gabion{Binary: c.binary, IOMode: cmp.Or(c.mode, "auto")})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, g.close()) }()
	if err := errors.Join(writeBlocks(ctx, c, g, "adjacent", scrubBlockSize), writeBlocks(ctx, c, g, "scattered", scrubStride)); err != nil {
		return err
	}

	var command, recorded []float64
	for i := range c.rounds {
		adjacent, first := timeScrub(ctx, g, "adjacent")
		scattered, second := timeScrub(ctx, g, "scattered")
		if err := errors.Join(first, second); err != nil {
			return err
		}
		fmt.Printf("round %d/%d: adjacent and scattered: command %.0f and %.0f ms; from order to result %.1f and %.1f ms; CPU %.0f and %.0f ms\n",
			i+1, c.rounds, adjacent.command, scattered.command, adjacent.recorded, scattered.recorded, adjacent.cpu, scattered.cpu)
		command, recorded = append(command, scattered.command/adjacent.command), append(recorded, scattered.recorded/adjacent.recorded)
	}
	fmt.Printf("gabion volume scrub, scattered ÷ adjacent: %.2f (target ≤ 3)\nfrom order to result, scattered ÷ adjacent: %.2f\n",
		median(command), median(recorded))
	return nil
}

// writeBlocks creates a volume, and writes a block every stride bytes.
func writeBlocks(ctx context.Context, c config, g *ownCluster, name string, stride int64) error {
	j, err := loadJob(c.jobsDir, writeDepth1)
	if err != nil {
		return err
	}
	v, err := g.Create(ctx, name, scrubBlocks*scrubStride)
	if err != nil {
		return err
	}
	l := load{targets: []peer.Target{v.Target()}, size: scrubBlocks * scrubStride}
	_, err = l.run(ctx, j.counting(scrubBlocks).with(fmt.Sprint("rw=write:", stride-scrubBlockSize), "end_fsync=1"))
	return err
}

// timeScrub scrubs a volume, and fails unless that has compared all its data on all replicas.
func timeScrub(ctx context.Context, g *ownCluster, name string) (t scrubTimes, err error) {
	_, before, err := readClocks(g.pids())
	if err != nil {
		return t, err
	}
	began := time.Now()
	if _, err := g.Servers[0].CLI(ctx, "volume", "scrub", name, "--timeout", moveTimeout.String()); err != nil {
		return t, err
	}
	t.command = time.Since(began).Seconds() * 1e3
	_, after, err := readClocks(g.pids())
	if err != nil {
		return t, err
	}
	t.cpu = (after - before).Seconds() * 1e3
	state, err := g.api.GetVolume(ctx, &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Name: name}})
	if err != nil {
		return t, err
	}
	last := state.GetVolume().GetIntegrity().GetLast()
	if last.GetPartial() || last.GetChecked() != scrubBlocks*scrubBlockSize {
		return t, fmt.Errorf("the scrub of %s ended with {%v}, want %d blocks checked on all replicas", name, last, scrubBlocks)
	}
	t.recorded = time.Duration(last.GetFinishedAt()-last.GetStartedAt()).Seconds() * 1e3
	return t, nil
}
