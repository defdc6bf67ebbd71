package demo

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/cmd/internal/process"
	"github.com/gabion-storage/gabion/server/block"
)

// The losses of the tour: a server that has a copy, and the one that serves the volume.

// killUnderLoad kills a server while the next round of the pattern is written over the last,
// one small write after the other. The second half is written when it is dead.
func (t *tour) killUnderLoad(victim *child) (string, error) {
	kill := sync.OnceValue(victim.kill)
	buf := make([]byte, chunk/16)
	var longest time.Duration
	for off := int64(0); off < t.size; off += int64(len(buf)) {
		switch off {
		case t.size / 8:
			go func() { _ = kill() }() // its error is told at the end
		case t.size / 2:
			_ = kill() // returns when that one does
		}
		t.pattern(buf, off, t.round+1)
		begin := time.Now()
		if err := t.writeAt(buf, off); err != nil {
			return "", errors.Join(err, kill())
		}
		longest = max(longest, time.Since(begin))
	}
	t.round++
	return fmt.Sprintf("no error; the longest pause was %s", brief(longest)), errors.Join(kill(), t.disk.Flush())
}

// resync starts a server again and waits until its copy counts.
func (t *tour) resync(ctx context.Context, lost *child) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	before, err := t.replicaStats(ctx)
	if err != nil {
		return "", err
	}
	if err := lost.start(ctx); err != nil {
		return "", err
	}
	p := t.screen.progress("resyncing", t.size)
	for given := int64(0); ; process.Sleep(ctx, 10*time.Millisecond) {
		now, err := t.replicaStats(ctx)
		if err != nil {
			return "", fmt.Errorf("the replica on %s did not resync: %w", lost.name, err)
		}
		p.add(now.copied - before.copied - given)
		given = now.copied - before.copied
		if now.inSync == len(t.cluster) {
			p.done()
			return fmt.Sprintf("resynced %s", block.FormatSize(given)), nil
		}
	}
}

// replicaStats are how many copies of the volume count, and the bytes that were given to those that lacked them.
type replicaStats struct {
	inSync int
	copied int64
}

// replicaStats reads the metrics of whichever server serves the tour's volume, which is the only one.
func (t *tour) replicaStats(ctx context.Context) (c replicaStats, err error) {
	for _, s := range t.cluster {
		if s.cmd == nil { // killed
			continue
		}
		text, err := s.get(ctx, "/metrics")
		if err != nil {
			return c, err
		}
		for line := range strings.Lines(text) {
			name, value, _ := strings.Cut(strings.TrimSpace(line), "} ")
			n, _ := strconv.ParseFloat(value, 64)
			switch {
			case strings.HasPrefix(name, "gabion_volume_members{") && strings.Contains(name, `state="in"`):
				c.inSync += int(n)
			case strings.HasPrefix(name, "gabion_volume_copied_bytes_total{"):
				c.copied += int64(n)
			}
		}
	}
	return c, nil
}

// verifyReplica reads the copy that caught up without Gabion: it is a file.
func (t *tour) verifyReplica(ctx context.Context) (string, error) {
	f, err := os.Open(filepath.Join(t.cluster.secondary().disk(), "volumes", t.volume.GetId(), "head.img"))
	if err != nil {
		return "", err
	}
	defer f.Close()
	return "every byte of its image file matches", chunks(ctx, t.size, func(off int64, buf []byte) error {
		if _, err := f.ReadAt(buf, off); err != nil {
			return err
		}
		return t.compare(buf, off, t.round)
	})
}
