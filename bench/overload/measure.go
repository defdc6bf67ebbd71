package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"
)

const (
	queued    = 10 // seconds of the bottleneck's work that the clients keep in flight
	bulkDepth = 32
	bulkLead  = 2 * time.Second // until the bulk writer has filled the queues
	readPause = 50 * time.Millisecond
)

func payload(n int) []byte { return bytes.Repeat([]byte{0xa5}, n) }

func (s *site) measure(ctx context.Context, b bottleneck, length time.Duration) error {
	var raw, useful float64
	lost, err := s.whileSlow(ctx, b, func() (err error) {
		if raw, err = b.raw(ctx); err == nil {
			useful, err = s.throughput(ctx, int(queued*raw/mib/volumes)+1, length)
		}
		return err
	})
	if err != nil {
		return err
	}
	fmt.Printf("%v: useful %.2f MiB/s ÷ raw %.2f MiB/s: %.2f (target: ≥ 0.9); %d mark-outs\n", b, useful/mib, raw/mib, useful/raw, lost)

	var same, other latencies
	lost, err = s.whileSlow(ctx, b, func() error {
		var all errgroup.Group
		end := time.Now().Add(bulkLead + length)
		all.Go(func() error { return s.write(ctx, 0, bulkDepth, end, new(atomic.Int64)) })
		time.Sleep(bulkLead)
		all.Go(func() error { return s.read(ctx, 0, end, &same) })
		all.Go(func() error { return s.read(ctx, 1, end, &other) })
		return all.Wait()
	})
	if err != nil {
		return err
	}
	fmt.Printf("%v: mean read on the written volume ÷ on another: %.2f (target: ≤ 2); %d mark-outs\n  written volume: %v\n  other volume:   %v\n",
		b, float64(same.mean())/float64(other.mean()), lost, same, other)
	return nil
}

// whileSlow runs f on a healthy cluster with the bottleneck, and counts the mark-outs meanwhile. A
// volume without a replica has less to write, so its figures do not count.
func (s *site) whileSlow(ctx context.Context, b bottleneck, f func() error) (markOuts int, err error) {
	if err := s.awaitWell(ctx); err != nil {
		return 0, err
	}
	before, err := s.markOuts(ctx)
	if err := errors.Join(err, b.setSlow(true)); err != nil {
		return 0, err
	}
	if err := errors.Join(f(), b.setSlow(false)); err != nil {
		return 0, err
	}
	after, err := s.markOuts(ctx)
	return after - before, err
}

// throughput writes to all volumes, and returns the bytes per second until the last flush.
func (s *site) throughput(ctx context.Context, depth int, length time.Duration) (float64, error) {
	var all errgroup.Group
	var written atomic.Int64
	began := time.Now()
	for volume := range volumes {
		all.Go(func() error { return s.write(ctx, volume, depth, began.Add(length), &written) })
	}
	err := all.Wait()
	return float64(written.Load()) / time.Since(began).Seconds(), err
}

// write keeps writes of 1 MiB in flight until the end, and then flushes.
func (s *site) write(ctx context.Context, volume, depth int, end time.Time, written *atomic.Int64) error {
	conn, err := s.dial(ctx, volume)
	if err != nil {
		return err
	}
	var all errgroup.Group
	data := payload(mib)
	for i := range int64(depth) {
		all.Go(func() error {
			for time.Now().Before(end) {
				if _, err := conn.WriteAt(data, i*mib); err != nil {
					return err
				}
				written.Add(mib)
			}
			return nil
		})
	}
	return errors.Join(all.Wait(), conn.Flush(), conn.Close())
}

// read times reads of 4 KiB that no write overlaps, one at a time. The first includes the handshake
// only if that lasts until the end, so that a starved connection is not left out.
func (s *site) read(ctx context.Context, volume int, end time.Time, times *latencies) error {
	began := time.Now()
	conn, err := s.dial(ctx, volume)
	if err != nil {
		return err
	}
	defer conn.Abort()
	for p := make([]byte, 4096); len(*times) == 0 || time.Now().Before(end); time.Sleep(readPause) {
		if now := time.Now(); now.Before(end) || len(*times) > 0 {
			began = now
		}
		if _, err := conn.ReadAt(p, volumeSize-mib); err != nil {
			return err
		}
		*times = append(*times, time.Since(began))
	}
	return nil
}

type latencies []time.Duration

func (l latencies) mean() (sum time.Duration) {
	for _, d := range l {
		sum += d
	}
	return sum / time.Duration(len(l))
}

func (l latencies) String() string {
	const unit = 10 * time.Microsecond
	sorted := slices.Sorted(slices.Values(l))
	return fmt.Sprintf("%d reads, mean %v, median %v, slowest %v",
		len(l), l.mean().Round(unit), sorted[len(l)/2].Round(unit), sorted[len(l)-1].Round(unit))
}
