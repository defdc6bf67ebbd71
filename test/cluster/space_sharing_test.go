package cluster_test

import (
	"bytes"
	"fmt"
	"maps"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

const (
	lineageSize  = 48 * mib
	lineageBlock = 4096
	// imageOverhead allows for an image's index, description and extent map.
	imageOverhead = 32 << 10
	// diskBallast is the part of its reserve that a disk with snapshots holds in a file.
	diskBallast = 2 * mib
	// imageChecksums is the most that an image stores: two pages for each extent of 4 MiB.
	imageChecksums = lineageSize / (4 * mib) * 2 * lineageBlock
)

// lineage is the volume "v" with its snapshots and clones, and what each must contain.
type lineage struct {
	*site
	members map[string]*lineageMember
	writes  uint64
}

type lineageMember struct {
	id     string
	line   string           // the clone that it is, or is a snapshot of
	conn   *raw             // nil for a snapshot
	blocks map[int64]uint64 // by offset: the seed of the block's noise
}

// newLineage starts three servers and writes the first dense bytes of a new volume.
func newLineage(t *testing.T, dense int64) *lineage {
	t.Helper()
	l := &lineage{site: &site{rig.Start(t, siteSpec(3, 500*mib))}}
	l.AwaitVoters(t)
	u := volume(t, l.Servers[0], "v", "48MiB", "--replicas", "3")
	l.members = map[string]*lineageMember{"v": {id: u.VolumeID(), conn: connect(t, l.Servers[0], u), blocks: map[int64]uint64{}}}
	for off := int64(0); off < dense; off += mib {
		testkit.Check(t, l.write("v", off, mib))
	}
	testkit.Check(t, l.members["v"].conn.flush())
	l.awaitHealthy(t)
	return l
}

func (l *lineage) write(name string, off, length int64) error {
	l.writes++
	m, p := l.members[name], make([]byte, 0, length)
	for at := off; at < off+length; at += lineageBlock {
		m.blocks[at] = l.writes
		p = append(p, noise(l.writes, at, lineageBlock)...)
	}
	return m.conn.write(off, p)
}

// scatter overwrites 300 random blocks, and returns their offsets. It stays within three block
// classes, because a disk copies all of a MiB in which four are written (server/image/CLONES.md).
func (l *lineage) scatter(t *testing.T, name string, random *rand.Rand) (offsets []int64) {
	t.Helper()
	for len(offsets) < 300 {
		off := random.Int64N(lineageSize/lineageBlock) * lineageBlock
		if n := uint8(off / lineageBlock); (n^n>>3^n>>6)%8 >= 3 {
			continue
		}
		testkit.Check(t, l.write(name, off, lineageBlock))
		offsets = append(offsets, off)
	}
	testkit.Check(t, l.members[name].conn.flush())
	return offsets
}

func (l *lineage) snapshot(t *testing.T, source, name string) {
	t.Helper()
	cli(t, l.Servers[0], "snapshot", "create", source, name)
	v, err := api(t, l.Servers[0]).GetVolume(t.Context(), &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Name: name}})
	testkit.Check(t, err)
	l.members[name] = &lineageMember{id: v.Volume.Id, line: l.members[source].line, blocks: maps.Clone(l.members[source].blocks)}
}

func (l *lineage) clone(t *testing.T, source, name string) {
	t.Helper()
	u := volume(t, l.Servers[0], name, "48MiB", "--from", source, "--replicas", "3")
	l.members[name] = &lineageMember{id: u.VolumeID(), line: name, conn: connect(t, l.Servers[0], u), blocks: maps.Clone(l.members[source].blocks)}
}

// leastSpace returns the space of the family when every block is stored once, except that a clone and
// its snapshots have their own copy of what "v" has overwritten.
func (l *lineage) leastSpace() int64 {
	type stored struct {
		off  int64
		seed uint64
		line string
	}
	distinct := map[stored]bool{}
	for _, m := range l.members {
		for off, seed := range m.blocks {
			if l.members["v"].blocks[off] == seed {
				distinct[stored{off, seed, ""}] = true
			} else {
				distinct[stored{off, seed, m.line}] = true
			}
		}
	}
	return int64(len(distinct)*lineageBlock + len(l.members)*imageOverhead + diskBallast)
}

// awaitOn waits until a server has in-sync replicas of all members, and returns the most space that
// its disk was seen to use.
func (l *lineage) awaitOn(t *testing.T, s *cluster.Server) (peak int64) {
	t.Helper()
	service := api(t, l.Servers[0])
	defer func() {
		if t.Failed() {
			t.Log(cli(t, l.Servers[0], "status"), cli(t, l.Servers[0], "volume", "show", "v"))
		}
	}()
	took := testkit.Eventually(t, 3*time.Minute, "the family is on "+s.Node, func() bool {
		defer func() { peak = max(peak, fileSystemUsed(t, s.Disks[0])) }()
		for _, m := range l.members {
			v, err := service.GetVolume(t.Context(), &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Id: m.id}})
			if err != nil || !isInSyncOn(v, s.Node) {
				return false
			}
		}
		return true
	})
	t.Logf("the family reached %s in %v", s.Node, took)
	return peak
}

func isInSyncOn(v *metapb.GetVolumeResponse, node string) bool {
	i := slices.IndexFunc(v.Places, func(p *metapb.Place) bool { return p.Node == node && p.ExtentGroups > 0 })
	return i >= 0 && v.Replicas[i].State == metapb.Replica_IN
}

// checksumSpace checks the size of the family's checksum files on a server, and returns the space
// that they take. That space depends on timing: an image writes the file at its first checkpoint,
// and XFS preallocates as much again until the file is closed.
func (l *lineage) checksumSpace(t *testing.T, s *cluster.Server) (space int64) {
	t.Helper()
	for name, m := range l.members {
		var st syscall.Stat_t
		if err := syscall.Stat(filepath.Join(s.Disks[0], "volumes", m.id, "head.sum"), &st); !os.IsNotExist(err) {
			testkit.Check(t, err)
		}
		if st.Size > imageChecksums {
			t.Errorf("the checksums of %s on %s have %d bytes, want at most %d", name, s.Node, st.Size, imageChecksums)
		}
		space += st.Blocks * 512
	}
	return space
}

// verifyOn checks the space that the family took on a server, and every byte of its images there.
// The peak has a looser bound, because statfs briefly shows a few MiB more while a copy runs.
func (l *lineage) verifyOn(t *testing.T, s *cluster.Server, empty, peak int64) {
	t.Helper()
	least := float64(l.leastSpace())
	used := fileSystemUsed(t, s.Disks[0])
	checksums := l.checksumSpace(t, s) // after used, which a checkpoint may increase at any time
	after, during := float64(used-empty-checksums), float64(peak-empty)
	t.Logf("%d members take %.1f MiB on %s, besides %d KiB of checksums: %.3f times the minimum, and %.3f at the peak",
		len(l.members), after/mib, s.Node, checksums>>10, after/least, during/least)
	if after > 1.1*least || during > 1.5*least {
		t.Error("the family lost its sharing")
	}
	for name, m := range l.members {
		want := make([]byte, lineageSize)
		for off, seed := range m.blocks {
			copy(want[off:], noise(seed, off, lineageBlock))
		}
		got := make([]byte, lineageSize)
		err := rig.ReadReplica(s.Disks[0], m.id, got, 0)
		if err != nil || !bytes.Equal(got, want) {
			t.Errorf("the image of %s on %s is wrong: %v", name, s.Node, err)
		}
	}
}

// keepWriting rewrites blocks of "v" until stop is called.
func (l *lineage) keepWriting(t *testing.T, offsets []int64) (stop func()) {
	var writer sync.WaitGroup
	done := make(chan struct{})
	writer.Go(func() {
		for n := 0; ; n++ {
			select {
			case <-done:
				return
			case <-time.After(time.Millisecond):
			}
			if err := l.write("v", offsets[n%len(offsets)], lineageBlock); err != nil {
				t.Errorf("writing during the copy: %v", err)
				return
			}
		}
	})
	stop = sync.OnceFunc(func() { close(done); writer.Wait() })
	t.Cleanup(stop)
	return stop
}

func TestSnapshotsStayThinAfterAResync(t *testing.T) {
	t.Parallel()
	l := newLineage(t, lineageSize)
	n3 := l.Servers[2]
	empty := fileSystemUsed(t, n3.Disks[0]) - lineageSize
	testkit.Check(t, n3.Stop())
	for n := range 10 {
		l.snapshot(t, "v", fmt.Sprint("s", n))
	}
	ready(t, n3)
	l.verifyOn(t, n3, empty, l.awaitOn(t, n3))
	testkit.Check(t, l.write("v", 0, mib))
}

func TestSnapshotsStayThinAfterADrain(t *testing.T) {
	t.Parallel()
	l := newLineage(t, lineageSize)
	for n := range 12 {
		l.snapshot(t, "v", fmt.Sprint("s", n))
	}
	empty := fileSystemUsed(t, l.Servers[0].Disks[0]) - l.leastSpace()
	n4 := l.Add(t)
	cli(t, n4, "node", "drain", "n1") // in the same rack
	l.verifyOn(t, n4, empty, l.awaitOn(t, n4))
}

// The family is partly sparse, has random overwrites between snapshots, clones on another primary
// and deleted ancestors. It is resynced, and then drained under writes. Writes during the resync
// would hit blocks that n3 still shares, for which XFS reserves space with or without a copy.
func TestAgedFamilyStaysThin(t *testing.T) {
	t.Parallel()
	const dense = 16 * mib
	random := seeded(t)
	l := newLineage(t, dense)
	n3 := l.Servers[2]
	empty := fileSystemUsed(t, n3.Disks[0]) - dense
	l.snapshot(t, "v", "base")
	testkit.Check(t, n3.Stop())
	for n := range 14 {
		l.scatter(t, "v", random)
		l.snapshot(t, "v", fmt.Sprint("s", n))
	}
	for _, source := range []string{"s3", "s9"} {
		name := "from-" + source
		l.clone(t, source, name)
		cli(t, l.Servers[0], "volume", "move", name, "--to", "n2")
		for n := range 2 {
			l.snapshot(t, name, fmt.Sprint(name, "-", n))
			l.scatter(t, name, random)
		}
		cli(t, l.Servers[0], "snapshot", "delete", source)
		delete(l.members, source)
	}
	hot := l.scatter(t, "v", random)

	ready(t, n3)
	l.verifyOn(t, n3, empty, l.awaitOn(t, n3))

	stop := l.keepWriting(t, hot)
	n4 := l.Add(t)
	cli(t, n4, "node", "drain", "n1")
	peak := l.awaitOn(t, n4)
	stop()
	l.verifyOn(t, n4, empty, peak)
}
