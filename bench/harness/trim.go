package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/bench/internal/peer"
	"github.com/gabion-storage/gabion/nbd/client"
)

const (
	trimBlock = 4096
	// trimProbed is the range that is read during the trim. It follows the trimmed range.
	trimProbed = 4 * mib
)

// runTrim compares reads beside the trim of a fragmented range with reads alone.
func runTrim(ctx context.Context, c config, s *storage) (err error) {
	g, err := startCluster(ctx, s, cmp.Or(c.replicas, 1), &peer.Gabion{Binary: c.binary, IOMode: cmp.Or(c.mode, "direct")})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, g.close()) }()
	length := cmp.Or(c.size, 4*gib-mib) // one request is shorter than 4 GiB
	var p99s, longest []float64
	for i := range c.rounds {
		v, err := fragmentedVolume(ctx, c, g, fmt.Sprint("trim", i), length+trimProbed)
		if err != nil {
			return err
		}
		beside, alone, took, err := readBesideTrim(ctx, v, length)
		if err := errors.Join(err, v.Delete(ctx), g.disks.trim(ctx)); err != nil {
			return err
		}
		fmt.Printf("round %d/%d: the trim took %.1f s; reads beside it and alone: p99 %.2f and %.2f ms, longest %.2f and %.2f ms\n",
			i+1, c.rounds, took.Seconds(), beside.p99, alone.p99, beside.longest, alone.longest)
		p99s, longest = append(p99s, beside.p99/alone.p99), append(longest, beside.longest/alone.p99)
	}
	fmt.Printf("reads beside a trim of %d MiB ÷ usual p99: p99 %.1f, longest %.1f (target ≤ 10)\n", length/mib, median(p99s), median(longest))
	return nil
}

// fragmentedVolume creates a volume, writes each block once in random order, and takes a snapshot.
func fragmentedVolume(ctx context.Context, c config, g *ownCluster, name string, size int64) (peer.Volume, error) {
	j, err := loadJob(c.jobsDir, writeDepth32)
	if err != nil {
		return nil, err
	}
	v, err := g.Create(ctx, name, size)
	if err != nil {
		return nil, err
	}
	l := load{targets: []peer.Target{v.Target()}, size: size}
	if _, err := l.run(ctx, j.counting(size/trimBlock).with("random_generator=lfsr", "end_fsync=1")); err != nil {
		return nil, err
	}
	return v, v.(peer.Snapshotter).Snapshot(ctx, name+"-before")
}

// readBesideTrim reads while it trims the first length bytes, and then for as long again.
func readBesideTrim(ctx context.Context, v peer.Volume, length int64) (beside, alone readWaits, took time.Duration, err error) {
	volume, err := dial(ctx, v)
	if err != nil {
		return beside, alone, 0, err
	}
	defer volume.Abort()
	began := time.Now()
	if beside, err = readDuring(volume, length, func() error { return volume.Trim(0, length) }); err != nil {
		return beside, alone, 0, err
	}
	took = time.Since(began)
	alone, err = readDuring(volume, length, func() error { time.Sleep(took); return nil })
	return beside, alone, took, err
}

// readWaits holds latencies in milliseconds.
type readWaits struct{ p99, longest float64 }

// readDuring reads one block at a time from the probed range at start, until work returns.
func readDuring(volume *client.Client, start int64, work func() error) (readWaits, error) {
	done := make(chan error, 1)
	go func() { done <- work() }()
	var waits []float64
	for p := make([]byte, trimBlock); len(waits) == 0 || len(done) == 0; {
		began := time.Now()
		if _, err := volume.ReadAt(p, start+int64(len(waits))*trimBlock%trimProbed); err != nil {
			return readWaits{}, err
		}
		waits = append(waits, time.Since(began).Seconds()*1e3)
	}
	slices.Sort(waits)
	return readWaits{p99: waits[len(waits)*99/100], longest: waits[len(waits)-1]}, <-done
}
