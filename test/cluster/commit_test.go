package cluster_test

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"os"
	"regexp"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/loopdisk"
	"github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/crowd"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// All disks lose power while many volumes write with FUA, so that the servers post their commits.
// The test is not parallel, because its load takes all the CPU time of a small machine.
func TestCommitsSurviveAPowerCut(t *testing.T) {
	testkit.Need(t, "strace")
	for _, disks := range []struct {
		fs           string
		cache        loopdisk.Cache
		asynchronous bool
	}{
		{"xfs", loopdisk.NoCache, true},
		{"xfs", loopdisk.VolatileCache, true},
		{"ext4", loopdisk.VolatileCache, false},
		{"btrfs", loopdisk.NoCache, false},
	} {
		t.Run(disks.fs+"/"+string(disks.cache), func(t *testing.T) {
			spec := rig.Spec{Flags: []string{"--io-mode", "direct"}, Overrides: crowd.WithLoops(2)}
			var powered []*loopdisk.Powered
			for i := range spec.Overrides {
				powered = append(powered, loopdisk.MountPowered(t, loopdisk.Format{Type: disks.fs}, disks.cache))
				spec.Overrides[i].Disks = []string{powered[i].Point}
			}
			c := rig.Start(t, spec)
			load := startCommits(t, c)
			for _, s := range c.Servers {
				if durable := postsDurableWrites(t, s, disks.asynchronous, func() { load.advance(t) }); durable != disks.asynchronous {
					t.Errorf("%s posts writes with O_DSYNC: %t", s.Node, durable)
				}
			}
			load.advance(t) // at full speed, without strace
			for _, s := range c.Servers {
				testkit.Check(t, s.Signal(os.Kill))
			}
			for i, s := range c.Servers {
				s.Kill()
				powered[i].Cut(t, "cut")
			}
			load.stop()
			for i, s := range c.Servers {
				powered[i].Restart(t, "cut")
				testkit.Check(t, s.Launch())
			}
			for _, s := range c.Servers {
				testkit.Check(t, s.WaitReady(t.Context()))
			}
			load.verify(t, c.Servers[0])
		})
	}
}

// commitLoad has one FUA write in flight on each volume, until it is stopped. Write number n
// goes to block n % commitBlocks.
type commitLoad struct {
	volumes [24]struct {
		uris  cluster.URIs
		acked atomic.Uint64 // the number of writes
	}
	clients []*client.Client
	writers sync.WaitGroup
}

const commitBlocks = 16

func numberedBlock(n uint64) []byte {
	return bytes.Repeat(binary.BigEndian.AppendUint64(nil, n+1), rig.BlockSize/8) // never zeros
}

func startCommits(t *testing.T, c *rig.Cluster) *commitLoad {
	l, primary := new(commitLoad), c.Servers[0]
	t.Cleanup(l.stop)
	cli(t, primary, "rebalance", "pause") // only a crowded server posts its commits
	for i := range l.volumes {
		l.volumes[i].uris = volume(t, primary, fmt.Sprint("v", i), "1MiB", "--replicas", "3", "--rack", primary.Rack)
		l.clients = append(l.clients, c.Follow(t, l.volumes[i].uris))
	}
	for i, conn := range l.clients {
		l.writers.Go(func() {
			for n := uint64(0); conn.WriteDurable(numberedBlock(n), int64(n%commitBlocks)*rig.BlockSize) == nil; n++ {
				l.volumes[i].acked.Add(1)
			}
		})
	}
	l.advance(t)
	return l
}

func (l *commitLoad) stop() {
	for _, conn := range l.clients {
		conn.Abort()
	}
	l.writers.Wait()
}

// advance waits until every volume has had one more write for each of its blocks.
func (l *commitLoad) advance(t *testing.T) {
	t.Helper()
	var goals []uint64
	for i := range l.volumes {
		goals = append(goals, l.volumes[i].acked.Load()+commitBlocks)
	}
	for i, goal := range goals {
		testkit.Eventually(t, timeout, "a volume advances", func() bool { return l.volumes[i].acked.Load() >= goal })
	}
}

// verify reads the last acknowledged write of each block. The one in flight may have replaced the oldest.
func (l *commitLoad) verify(t *testing.T, s *cluster.Server) {
	t.Helper()
	lost := 0
	for i := range l.volumes {
		v := &l.volumes[i]
		content, acked := crowd.Read(t, rig.Dial(t, s, v.uris)), v.acked.Load()
		for n := acked - commitBlocks; n < acked; n++ {
			got := content[n%commitBlocks*rig.BlockSize:][:rig.BlockSize]
			if !bytes.Equal(got, numberedBlock(n)) && (n+commitBlocks != acked || !bytes.Equal(got, numberedBlock(acked))) {
				lost++
			}
		}
	}
	if lost > 0 {
		t.Errorf("%d of %d blocks lack their last acknowledged write", lost, len(l.volumes)*commitBlocks)
	}
}

var (
	postedWrite = regexp.MustCompile(`IOCB_CMD_PWRITE,[^}]*?aio_fildes=(\d+)`)
	openFlags   = regexp.MustCompile(`flags:\s+([0-7]+)`)
)

// postsDurableWrites repeats work until the server passes writes to io_submit, and reports whether any
// has O_DSYNC. If one is expected it waits for that, because the first commits of a file have none.
func postsDurableWrites(t *testing.T, s *cluster.Server, expected bool, work func()) (durable bool) {
	t.Helper()
	testkit.Eventually(t, timeout, s.Node+" posts its commits", func() bool {
		found := false
		for _, w := range postedWrite.FindAllStringSubmatch(traceCalls(t, s, "io_submit", work), -1) {
			info, _ := os.ReadFile(fmt.Sprintf("/proc/%d/fdinfo/%s", s.PID(), w[1])) // it may be closed by now
			if flags := openFlags.FindSubmatch(info); flags != nil {
				found = true
				durable = durable || testkit.Must(strconv.ParseUint(string(flags[1]), 8, 32))&unix.O_DSYNC != 0
			}
		}
		return durable || !expected && found
	})
	return durable
}
