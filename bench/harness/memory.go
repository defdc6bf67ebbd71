package main

import (
	"context"
	"fmt"
	"os"
	"strings"
	"time"
)

// memoryReserve is the memory that the harness leaves to the rest of the machine.
const memoryReserve = 3 * gib / 2

// spareMemory returns how many more bytes the disks in memory may take.
func spareMemory() (int64, error) {
	info, err := os.ReadFile("/proc/meminfo")
	if err != nil {
		return 0, err
	}
	var availableKiB int64
	_, rest, _ := strings.Cut(string(info), "MemAvailable:")
	if _, err := fmt.Sscan(rest, &availableKiB); err != nil {
		return 0, fmt.Errorf("MemAvailable in /proc/meminfo: %w", err)
	}
	return availableKiB<<10 - memoryReserve, nil
}

// checkMemory fails if the volumes of a case are not expected to fit into memory or -disk-size.
func (r *runner) checkMemory(b benchCase) error {
	if !r.result.Setup.inMemory() && r.diskSize == 0 {
		return nil
	}
	var peers, replicas int // that have volumes at the same time
	for _, c := range r.contenders {
		if b.state.consumed() {
			peers, replicas = 1, max(replicas, c.info.Replicas)
		} else {
			peers, replicas = peers+1, replicas+c.info.Replicas
		}
	}
	if r.diskSize > 0 {
		// Gabion behaves differently on a disk that is more than 80 % full.
		if need := int64(peers) * b.footprint() * 5 / 4; need > r.diskSize {
			return fmt.Errorf("the volumes need a -disk-size of %d; or use -size or -peers", need)
		}
		return nil
	}
	need := int64(replicas) * b.footprint()
	spare, err := spareMemory()
	if err == nil && need > spare {
		err = fmt.Errorf("the volumes need %d MiB of memory and %d MiB are spare; use -size, -peers or -dir", need/mib, spare/mib)
	}
	return err
}

// guardMemory returns a context that ends when the disks in memory are about to exhaust it.
func guardMemory(ctx context.Context, spare func() (int64, error)) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancelCause(ctx)
	go func() {
		poll := time.NewTicker(200 * time.Millisecond)
		defer poll.Stop()
		for {
			if bytes, err := spare(); err != nil {
				cancel(err)
			} else if bytes < 0 {
				cancel(fmt.Errorf("less than %d MiB of memory is left; use -size, -peers or -dir", memoryReserve/mib))
			}
			select {
			case <-poll.C:
			case <-ctx.Done():
				return
			}
		}
	}()
	return ctx, func() { cancel(nil) }
}
