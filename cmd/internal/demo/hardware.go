package demo

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
)

// killUnderLoad kills a server while overwriting the volume with the next round of the pattern, in
// small sequential writes. The second half is written after the server has exited.
func (t *tour) killUnderLoad(victim *child) (string, error) {
	kill := sync.OnceValue(victim.kill)
	buf := make([]byte, chunk/16)
	var longest time.Duration
	for off := int64(0); off < t.size; off += int64(len(buf)) {
		switch off {
		case t.size / 8:
			go func() { _ = kill() }() // the error is returned at the end
		case t.size / 2:
			_ = kill() // waits for the first call
		}
		t.pattern(buf, off, t.round+1)
		begin := time.Now()
		if _, err := t.disk.WriteAt(buf, off); err != nil {
			return "", errors.Join(err, kill())
		}
		longest = max(longest, time.Since(begin))
	}
	t.round++
	return fmt.Sprintf("no error; the longest pause was %s", formatDuration(longest)), errors.Join(kill(), t.disk.Flush())
}

// resync restarts a server and waits until its replica is in sync.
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
	p := t.screen.meter("resyncing", t.size)
	for copied := int64(0); ; wait.Sleep(ctx, 10*time.Millisecond) {
		now, err := t.replicaStats(ctx)
		if err != nil {
			return "", fmt.Errorf("the replica on %s did not resync: %w", lost.name, err)
		}
		p.add(now.copied - before.copied - copied)
		copied = now.copied - before.copied
		if now.inSync == tourReplicas {
			p.done()
			return fmt.Sprintf("resynced %s", block.FormatSize(copied)), nil
		}
	}
}

// replicaStats is what the servers' metrics say about the volume's replicas.
type replicaStats struct {
	inSync  int
	copied  int64 // bytes, by resyncs and moves
	corrupt int   // blocks that failed their checksum
}

// replicaStats sums the metrics of all running servers. There is one volume, and only its primary
// reports its state.
func (t *tour) replicaStats(ctx context.Context) (c replicaStats, err error) {
	for _, s := range t.cluster {
		if s.cmd == nil { // killed, or not started yet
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
			case strings.HasPrefix(name, "gabion_disk_corrupt_blocks_total{"):
				c.corrupt += int(n)
			}
		}
	}
	return c, nil
}

// imageFile returns the path of the volume's raw image on a server.
func (t *tour) imageFile(s *child) string {
	return filepath.Join(s.disk(), "volumes", t.volume.GetId(), "head.img")
}

// verifyReplica reads a server's replica directly from its image file.
func (t *tour) verifyReplica(ctx context.Context, s *child) (string, error) {
	f, err := os.Open(t.imageFile(s))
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

// corruptOffset is the start of the block that the demo corrupts.
func (t *tour) corruptOffset() int64 { return t.size / 2 }

// corrupt overwrites one block of a replica, as a failing disk would. It chooses the primary's,
// because that one serves the reads.
func (t *tour) corrupt(context.Context) (string, error) {
	f, err := os.OpenFile(t.imageFile(t.cluster.primary()), os.O_WRONLY, 0)
	if err != nil {
		return "", err
	}
	garbage := make([]byte, block.ChecksumBlock)
	_, _ = rand.Read(garbage) // never fails
	_, err = f.WriteAt(garbage, t.corruptOffset())
	return fmt.Sprintf("%s at offset %s now differ", block.FormatSize(block.ChecksumBlock), block.FormatSize(t.corruptOffset())), errors.Join(err, f.Sync(), f.Close())
}

// readCorrupt reads the corrupted block as a client, and checks that a server noticed the damage.
func (t *tour) readCorrupt(ctx context.Context) (string, error) {
	buf := make([]byte, block.ChecksumBlock)
	if _, err := t.disk.ReadAt(buf, t.corruptOffset()); err != nil {
		return "", err
	}
	if err := t.compare(buf, t.corruptOffset(), t.round); err != nil {
		return "", err
	}
	stats, err := t.replicaStats(ctx)
	if err == nil && stats.corrupt == 0 {
		err = fmt.Errorf("%w: no server reports the corrupt block", block.ErrCorrupt)
	}
	return fmt.Sprintf("the right data; Gabion detected %d bad checksum", stats.corrupt), err
}

// verifyRepair waits until the image file is correct again.
func (t *tour) verifyRepair(ctx context.Context) (string, error) {
	deadline := time.Now().Add(time.Minute)
	for ; ; wait.Sleep(ctx, 100*time.Millisecond) {
		detail, err := t.verifyReplica(ctx, t.cluster.primary())
		if !errors.Is(err, block.ErrCorrupt) || time.Now().After(deadline) {
			return "repaired: " + detail, err
		}
	}
}

// moveTimeout bounds the move to the new server, which takes seconds on an idle machine.
const moveTimeout = 3 * time.Minute

func (t *tour) addServer(ctx context.Context) (string, error) {
	c := t.cluster.lastServer()
	return fmt.Sprintf("%s in a new rack, %s", c.name, c.rack), c.start(ctx)
}

// awaitMove only watches: the planner moves a replica to the new server on its own.
func (t *tour) awaitMove(ctx context.Context) (string, error) {
	lastServer, deadline := t.cluster.lastServer(), time.Now().Add(moveTimeout)
	for ; time.Now().Before(deadline); wait.Sleep(ctx, 100*time.Millisecond) {
		var v *metapb.GetVolumeResponse
		var disks *metapb.ListDisksResponse
		err := t.withClient(ctx, func(ctx context.Context, c *client.Client) (err error) {
			if v, err = c.GetVolume(ctx, &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Id: t.volume.GetId()}}); err == nil {
				disks, err = c.ListDisks(ctx, &metapb.ListDisksRequest{})
			}
			return err
		})
		if err != nil {
			return "", err
		}
		left := slices.IndexFunc(t.cluster.initialServers(), func(c *child) bool { return !holdsReplica(v, c) })
		if left >= 0 && holdsReplica(v, lastServer) {
			_, err := t.verifyReplica(ctx, lastServer)
			return fmt.Sprintf("a replica moved there from %s; every byte matches", t.cluster[left].name), err
		}
		if v.GetMove() == nil && slices.ContainsFunc(disks.GetDisks(), t.exceedsHighWater) {
			return fmt.Sprintf("nothing moves: it would fill this file system beyond %.0f%%", 100*placement.HighWater), nil
		}
	}
	return "", fmt.Errorf("%w: no replica moved to %s within %v", block.ErrUnavailable, lastServer.name, moveTimeout)
}

// exceedsHighWater reports whether another replica would take a disk above the high-water mark,
// in which case the planner rightly leaves the data where it is.
func (t *tour) exceedsHighWater(d *metapb.Disk) bool {
	return float64(d.GetCapacity()-d.GetAvailable()+t.size) > placement.HighWater*float64(d.GetCapacity())
}

// holdsReplica reports whether a server has an in-sync replica with data.
func holdsReplica(v *metapb.GetVolumeResponse, s *child) bool {
	for i, p := range v.GetPlaces() {
		if p.GetNode() == s.name {
			return p.GetExtentGroups() > 0 && v.GetReplicas()[i].GetState() == metapb.Replica_IN
		}
	}
	return false
}
