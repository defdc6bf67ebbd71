package main

import (
	"context"
	"encoding/binary"
	"math/rand/v2"
	"sync/atomic"

	"golang.org/x/sync/errgroup"

	"github.com/gabion-storage/gabion/nbd/client"
)

const (
	pageSize    = 8 << 10
	pagesPerMiB = 3 // that one round rewrites
	clusterSize = 128 << 10
)

// pattern is how the pages of a round are spread over the volume.
type pattern string

const (
	uniform   pattern = "uniform"
	clustered pattern = "clustered"
)

// pages returns the distinct offsets that a round rewrites. Equal arguments give equal results.
func (p pattern) pages(size int64, round int) (offsets []int64) {
	random := rand.New(rand.NewPCG(1, uint64(round)))
	if p == clustered {
		for _, start := range shuffled(random, steps(0, size, clusterSize)) {
			offsets = append(offsets, steps(start, clusterSize, pageSize)...)
		}
		return offsets[:size/mib*pagesPerMiB]
	}
	for _, start := range steps(0, size, mib) {
		offsets = append(offsets, shuffled(random, steps(start, mib, pageSize))[:pagesPerMiB]...)
	}
	return shuffled(random, offsets)
}

// steps divides a range, and returns the offsets of the parts.
func steps(start, length, step int64) (offsets []int64) {
	for off := start; off < start+length; off += step {
		offsets = append(offsets, off)
	}
	return offsets
}

func shuffled(random *rand.Rand, offsets []int64) []int64 {
	random.Shuffle(len(offsets), func(i, j int) { offsets[i], offsets[j] = offsets[j], offsets[i] })
	return offsets
}

// listedJob sends one request for each offset of a list, which a fio job cannot do.
type listedJob struct {
	name          string
	length, depth int
	send          func(conn *client.Client, p []byte, off int64) error
}

var (
	listedFill    = listedJob{"fill", mib, 4, writeUnique}
	listedScan    = listedJob{"scan", mib, 4, readAt}
	queuedWrites  = listedJob{"depth32", pageSize, 32, writeUnique}
	flushedWrites = listedJob{"depth1-flush", pageSize, 1, writeAndFlush}
	agedWriteJobs = []listedJob{queuedWrites, flushedWrites}
)

// run returns how many requests it has completed, which is all unless it fails or ctx ends.
func (j listedJob) run(ctx context.Context, conn *client.Client, offsets []int64) (int64, error) {
	var started, completed atomic.Int64
	var workers errgroup.Group
	for range j.depth {
		workers.Go(func() error {
			for p := make([]byte, j.length); ctx.Err() == nil; completed.Add(1) {
				next := int(started.Add(1)) - 1
				if next >= len(offsets) {
					return nil
				}
				if err := j.send(conn, p, offsets[next]); err != nil {
					return err
				}
			}
			return context.Cause(ctx)
		})
	}
	err := workers.Wait()
	return completed.Load(), err
}

func readAt(conn *client.Client, p []byte, off int64) error {
	_, err := conn.ReadAt(p, off)
	return err
}

// writeUnique gives each sector new content, because a move stores equal blocks only once.
func writeUnique(conn *client.Client, p []byte, off int64) error {
	const sectorSize = 512
	for at := 0; at < len(p); at += sectorSize {
		binary.LittleEndian.PutUint64(p[at:], rand.Uint64())
	}
	_, err := conn.WriteAt(p, off)
	return err
}

func writeAndFlush(conn *client.Client, p []byte, off int64) error {
	if err := writeUnique(conn, p, off); err != nil {
		return err
	}
	return conn.Flush()
}
