package cluster_test

import (
	"bytes"
	"context"
	"fmt"
	"math/rand/v2"
	"os"
	"slices"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"
	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

const (
	// With the smallest extents, page n of head.sum covers extent n, and a volume has more pages
	// than its disk's part of the smallest cache.
	smallExtent  = 256 << 10
	corruptedLen = 64 * smallExtent
	sectorSize   = 512
)

// Random damage to one replica of each block never reaches a client, and a scrub removes all of it.
func TestRandomCorruption(t *testing.T) {
	t.Parallel()
	twoDisks := func() []string { return []string{tempDir(t), tempDir(t)} }
	random, r := seeded(t), &racks{Cluster: rig.Start(t, rig.Spec{
		Flags:          []string{"--checksum-cache", "256KiB"},
		BootstrapFlags: []string{"--extent-size", "256KiB"},
		Overrides:      []cluster.Options{{Disks: twoDisks()}, {Disks: twoDisks(), Flags: buffered().Flags}, {Disks: twoDisks()}},
	})}
	r.settled(t)
	volumes := []*specimen{
		r.specimen(t, r.Servers[0], "a", corruptedLen, "--block-size", "512"),
		r.specimen(t, r.Servers[1], "b", corruptedLen, "--block-size", "512"),
	}
	c := newCorrupter(t, random, volumes)
	l := startSectorLoad(t, random, volumes)
	for range scaled(1, 20) {
		for _, s := range r.Servers {
			for range 234 {
				l.progress(t, 8)
				c.strike(t, r.Servers[random.IntN(len(r.Servers))])
			}
			testkit.Check(t, s.Stop())
			for range 100 {
				c.strike(t, s)
			}
			l.progress(t, 100)
			ready(t, s)
			r.settled(t)
			for _, v := range volumes {
				v.inSync(t)
			}
		}
	}
	l.progress(t, 1000)
	l.stop(t)
	t.Logf("corruptions: %v", c.done)

	first := r.Servers[0]
	for _, v := range volumes {
		t.Logf("the scrub of %s repaired %d blocks", v.name, scrubVolume(t, first, v.name))
		v.verifyImages(t, r.Servers...)
		if n := scrubVolume(t, first, v.name); n > 0 {
			t.Errorf("a second scrub of %s repaired %d blocks", v.name, n)
		}
		v.verify(t, first)
		for _, s := range r.Servers {
			awaitEvent(t, first, "BlocksRepaired", v.disk(t, s))
		}
	}
	for _, s := range r.Servers {
		for _, name := range []string{corruptBlocks, damagedPages, "gabion_disk_repaired_blocks_total"} {
			if metric(t, s, name) == 0 {
				t.Errorf("%s of %s is 0", name, s.Node)
			}
		}
	}
	if len(eventsOf(t, first, "ChecksumsRebuilt")) == 0 {
		t.Error("no event reports the damage to head.sum")
	}
	for _, e := range eventsOf(t, first, "BlocksLost", "ReplicasDisagree", "BlocksOutvoted") {
		t.Errorf("unexpected event: %+v", e)
	}
}

// corrupter damages blocks of head.img and pages of head.sum. Server i has the extents whose index
// is i modulo 3, so each block is damaged on one replica only.
type corrupter struct {
	random *rand.Rand
	files  map[*cluster.Server][]victimFile
	buffer []byte         // aligned for direct I/O
	done   map[string]int // by file and kind
}

type victimFile struct {
	*os.File
	name  string
	first int64  // the server's first extent
	old   []byte // the content before the load
}

func newCorrupter(t *testing.T, random *rand.Rand, volumes []*specimen) *corrupter {
	buffer, err := unix.Mmap(-1, 0, checksumBlock, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_ANON|unix.MAP_PRIVATE)
	testkit.Check(t, err)
	t.Cleanup(func() { _ = unix.Munmap(buffer) })
	c := &corrupter{random, map[*cluster.Server][]victimFile{}, buffer, map[string]int{}}
	for _, v := range volumes {
		for i, s := range v.Servers {
			for _, name := range []string{"head.img", "head.sum"} {
				// Mixing buffered and direct writes to a block can make the server's next sync fail.
				path, mode := v.file(t, s, name), os.O_RDWR
				if name == "head.img" && !slices.Contains(s.Flags, "buffered") {
					mode |= unix.O_DIRECT
				}
				old, err := os.ReadFile(path)
				testkit.Check(t, err)
				f, err := os.OpenFile(path, mode, 0)
				testkit.Check(t, err)
				t.Cleanup(func() { _ = f.Close() })
				c.files[s] = append(c.files[s], victimFile{f, name, int64(i), old})
			}
		}
	}
	return c
}

// strike makes one change to a file of a server.
func (c *corrupter) strike(t *testing.T, s *cluster.Server) {
	t.Helper()
	for {
		f := c.files[s][c.random.IntN(len(c.files[s]))]
		kind := []string{"flipped", "misplaced", "reverted", "hole", "zeroed"}[c.random.IntN(5)]
		extent := f.first + 3*c.random.Int64N(corruptedLen/smallExtent/3)
		// A block and its page that are both old agree with each other, which only a scrub can
		// detect. So some extents get old pages, and the others damaged data.
		off, oldPages := extent*checksumBlock, extent%4 == 0
		if f.name == "head.img" {
			if oldPages {
				continue
			}
			off = extent*smallExtent + c.random.Int64N(smallExtent/checksumBlock)*checksumBlock
		} else if kind == "reverted" && !oldPages {
			continue
		}
		if c.damage(t, f, kind, off) {
			c.done[f.name+" "+kind]++
			return
		}
	}
}

// damage reports whether it changed the block at off.
func (c *corrupter) damage(t *testing.T, f victimFile, kind string, off int64) bool {
	t.Helper()
	if n, _ := f.ReadAt(c.buffer, off); n < checksumBlock || off >= int64(len(f.old)) {
		return false // a page that is not written yet
	}
	before := bytes.Clone(c.buffer)
	switch kind {
	case "flipped":
		c.buffer[c.random.IntN(checksumBlock)] ^= 1 << c.random.IntN(8)
	case "misplaced":
		from := c.random.Int64N(int64(len(f.old))/checksumBlock) * checksumBlock
		if from == off {
			return false // that is "reverted", which strike allows only in some extents
		}
		copy(c.buffer, f.old[from:])
	case "reverted":
		copy(c.buffer, f.old[off:])
	default:
		clear(c.buffer)
	}
	if bytes.Equal(before, c.buffer) {
		return false
	}
	if kind == "hole" {
		testkit.Check(t, punch(f.File, off, checksumBlock))
		return true
	}
	_, err := f.WriteAt(c.buffer, off)
	testkit.Check(t, err)
	return true
}

// sectorLoad sends requests that are aligned to 512 bytes. Each worker has its own part of a
// volume, and compares reads with the model.
type sectorLoad struct {
	ctx      context.Context // ends when a worker fails
	cancel   context.CancelFunc
	workers  *errgroup.Group
	answered chan struct{} // workers wait while it is full
}

func startSectorLoad(t *testing.T, random *rand.Rand, volumes []*specimen) *sectorLoad {
	const workers = 4
	ctx, cancel := context.WithCancel(t.Context())
	l := &sectorLoad{cancel: cancel, answered: make(chan struct{}, 32)}
	l.workers, l.ctx = errgroup.WithContext(ctx)
	t.Cleanup(func() { _ = l.workers.Wait() })
	for _, v := range volumes {
		conn, err := client.Follow(t.Context(), v.Targets(v.uris.Export()), client.Config{Connections: 2, RetryTimeout: time.Minute})
		testkit.Check(t, err)
		t.Cleanup(conn.Abort)
		for i := range workers {
			own, part := rand.New(rand.NewPCG(random.Uint64(), 0)), len(v.model)/workers
			l.workers.Go(func() error {
				for l.ctx.Err() == nil {
					if err := v.request(conn, own, i*part, (i+1)*part); err != nil {
						return err
					}
					select {
					case l.answered <- struct{}{}:
					case <-l.ctx.Done():
					}
				}
				return nil
			})
		}
	}
	return l
}

// request sends one random request within [from, to).
func (v *specimen) request(conn *client.Client, random *rand.Rand, from, to int) (err error) {
	off := from + random.IntN((to-from)/sectorSize)*sectorSize
	length := []int{sectorSize, (1 + random.IntN(64)) * sectorSize, 64 << 10}[random.IntN(3)]
	if length == 64<<10 {
		off -= off % checksumBlock
	}
	want, op := v.model[off:min(off+length, to)], random.IntN(40)
	switch {
	case op == 0:
		err = conn.Flush()
	case op < 4:
		clear(want)
		err = conn.Trim(int64(off), int64(len(want)))
	case op < 20:
		copy(want, noise(random.Uint64(), 0, len(want)))
		_, err = conn.WriteAt(want, int64(off))
	default:
		got := make([]byte, len(want))
		if _, err = conn.ReadAt(got, int64(off)); err == nil && !bytes.Equal(got, want) {
			err = fmt.Errorf("wrong data after %d bytes", firstDifference(got, want))
		}
	}
	if err != nil {
		return fmt.Errorf("request %d to %s, %d bytes at %d: %w", op, v.name, len(want), off, err)
	}
	return nil
}

// progress waits for n answers.
func (l *sectorLoad) progress(t *testing.T, n int) {
	t.Helper()
	for range n {
		select {
		case <-l.answered:
		case <-l.ctx.Done():
			t.Fatal(context.Cause(l.ctx))
		}
	}
}

func (l *sectorLoad) stop(t *testing.T) {
	t.Helper()
	l.cancel()
	testkit.Check(t, l.workers.Wait())
}
