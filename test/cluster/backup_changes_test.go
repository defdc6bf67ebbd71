package cluster_test

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// grownLineageSize has a second extent group, which the early snapshots lack.
const grownLineageSize = 72 * mib

// Changed blocks stay complete and tight through everything that can happen to a volume's snapshots,
// and a revert leaves nothing of the discarded data on any disk.
func TestChangedBlocksAndReverts(t *testing.T) {
	t.Parallel()
	random := seeded(t)
	l := &lineage{site: &site{rig.Start(t, siteSpec(3, rig.SmallestXFS, rig.SmallestXFS))}}
	l.AwaitVoters(t)
	cli(t, l.Servers[0], "volume", "create", "v", "--size", "48MiB", "--replicas", "3")
	l.members = map[string]*lineageMember{"v": {blocks: map[int64]uint64{}}}
	l.snapshot(t, "v", "blank")
	l.attachLineage(t, l.Servers[0])
	t.Cleanup(func() { _ = l.members["v"].conn.Close() })
	testkit.Check(t, l.write("v", 0, 8*mib))

	inOrder(t, []step{
		{"writes and a trim", func(t *testing.T) {
			l.snapshot(t, "v", "a")
			l.scatter(t, "v", random)
			l.snapshot(t, "v", "b")
			testkit.Check(t, l.members["v"].conn.trim(mib, mib))
			maps.DeleteFunc(l.members["v"].blocks, func(off int64, _ uint64) bool { return off/mib == 1 })
			l.snapshot(t, "v", "c")
			l.verifyDiffs(t, "a b", "b a", "b c", "c c", "a", "blank a", "a blank")
			mentions(t, cli(t, l.Servers[0], "snapshot", "diff", "b", "c"), "OFFSET", "1048576         1048576         zero")
			mentions(t, cliRefuses(t, l.Servers[0], 1, "snapshot", "diff", "a", "v"), "only snapshots")
		}},
		{"a deleted snapshot in between", func(t *testing.T) {
			cli(t, l.Servers[0], "snapshot", "delete", "b")
			delete(l.members, "b")
			l.verifyDiffs(t, "a c")
		}},
		{"a resync", func(t *testing.T) {
			// The leader asks the first replica, which is then the resynced one.
			first := l.stateOf(t, "c").Places[0].Node
			n := slices.IndexFunc(l.Servers, func(s *cluster.Server) bool { return s.Node == first })
			away, other := l.Servers[n], l.Servers[(n+1)%3]
			l.withoutServer(t, away, other, func() {
				l.attachLineage(t, other)
				// Reads finish a new primary's reconciliation. Until then, dirty regions count as changed.
				for off := int64(0); off < lineageSize; off += 4 * mib {
					testkit.Check(t, l.members["v"].conn.read(off, make([]byte, 4*mib)))
				}
				l.scatter(t, "v", random)
				l.snapshot(t, "v", "d")
				l.verifyDiffs(t, "c d")
			})
			l.verifyDiffs(t, "c d", "a d")
		}},
		{"a move of every replica", func(t *testing.T) {
			l.moveAll(t, "a")
			l.verifyDiffs(t, "a c", "c d", "d a")
		}},
		{"growth", func(t *testing.T) {
			cli(t, l.Servers[0], "volume", "resize", "v", "--size", "72MiB")
			l.attachLineage(t, l.Servers[0])
			testkit.Check(t, l.write("v", 66*mib, 2*mib))
			l.snapshot(t, "v", "e")
			l.verifyDiffs(t, "d e", "e d")
		}},
		{"a revert without one server", l.revertWithoutServer},
		{"a repeated revert", func(t *testing.T) {
			r := l.stateOf(t, "v").Volume.Revert
			cli(t, l.Servers[0], "detach", "v")
			_, err := api(t, l.Servers[0]).RevertVolume(t.Context(), &metapb.RevertVolumeRequest{VolumeId: l.members["v"].id, SnapshotId: r.SnapshotId, Version: r.FromVersion})
			testkit.Check(t, err)
			l.attachLineage(t, l.Servers[0])
			l.verifyLineage(t)
		}},
		{"reverts to a blank and a later snapshot", func(t *testing.T) {
			for _, name := range []string{"blank", "e"} {
				l.revertTo(t, name)
				testkit.Check(t, l.write("v", 2*mib, lineageBlock))
				l.verifyLineage(t)
				l.awaitCleanDisks(t)
			}
		}},
		{"a rescue after a revert", l.rescueAfterRevert},
	})
}

func (l *lineage) stateOf(t *testing.T, name string) *metapb.GetVolumeResponse {
	t.Helper()
	c, err := client.Dial([]string{l.Servers[0].MetadataAddress()}) // it retries during an election
	testkit.Check(t, err)
	defer c.Close()
	v, err := c.GetVolume(t.Context(), &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Name: name}})
	testkit.Check(t, err)
	return v
}

// attachLineage connects to "v". The connection outlives the current step.
func (l *lineage) attachLineage(t *testing.T, s *cluster.Server) {
	t.Helper()
	v := l.members["v"]
	if v.conn != nil {
		_ = v.conn.disconnect() // its server may have stopped
	}
	testkit.Eventually(t, time.Minute, "the volume is served", func() bool {
		u, err := s.Attach(t.Context(), "v")
		if err == nil {
			v.id = u.VolumeID()
			v.conn, err = openTCP(s, u)
		}
		return err == nil
	})
}

// withoutServer runs f with other as the first server while away is stopped, and waits for the
// resync afterwards.
func (l *lineage) withoutServer(t *testing.T, away, other *cluster.Server, f func()) {
	t.Helper()
	all := l.Servers
	testkit.Check(t, away.Stop())
	l.Servers = []*cluster.Server{other}
	f()
	l.Servers = all
	ready(t, away)
	testkit.Eventually(t, time.Minute, "all replicas are in sync", func() bool {
		for name := range l.members {
			if slices.ContainsFunc(l.stateOf(t, name).Replicas, func(m *metapb.Replica) bool { return m.State != metapb.Replica_IN }) {
				return false
			}
		}
		return true
	})
}

// moveAll drains the disks of a snapshot, and then returns them to service.
func (l *lineage) moveAll(t *testing.T, name string) {
	t.Helper()
	for _, m := range l.stateOf(t, name).Replicas {
		cli(t, l.Servers[0], "disk", "drain", m.DiskId)
		defer cli(t, l.Servers[0], "disk", "drain", "--undo", m.DiskId)
	}
	service := api(t, l.Servers[0])
	testkit.Eventually(t, 2*time.Minute, "the drained disks are empty", func() bool {
		disks, err := service.ListDisks(t.Context(), &metapb.ListDisksRequest{})
		return err == nil && !slices.ContainsFunc(disks.Disks, func(d *metapb.Disk) bool { return d.Drained && d.ExtentGroups > 0 })
	})
}

func (l *lineage) revertWithoutServer(t *testing.T) {
	before := l.stateOf(t, "v").Volume
	mentions(t, cliRefuses(t, l.Servers[0], 1, "snapshot", "revert", "v", "a", "--yes", "v"), "detach it first")
	mentions(t, cliRefuses(t, l.Servers[0], 1, "snapshot", "revert", "v", "a"), "nothing was changed")
	mentions(t, cliRefuses(t, l.Servers[0], 1, "snapshot", "revert", "v", "a", "--yes", "a"), "nothing was changed")
	mentions(t, cliRefuses(t, l.Servers[0], 1, "snapshot", "revert", "a", "v", "--yes", "a"), "name the volume first")
	l.verifyLineage(t)
	l.withoutServer(t, l.Servers[2], l.Servers[0], func() {
		l.revertTo(t, "a")
		// The stopped server still has the discarded data of this extent group.
		testkit.Check(t, l.write("v", 70*mib, lineageBlock))
		l.verifyLineage(t)
		l.snapshot(t, "v", "f")
	})
	if after := l.stateOf(t, "v").Volume; after.Id != before.Id || after.Size != before.Size || after.CacheEpoch <= before.CacheEpoch {
		t.Errorf("volume %v became %v", before, after)
	}
	l.awaitCleanDisks(t)
	l.verifyDiffs(t, "a f", "e f", "f e")
}

// rescueAfterRevert loses the cluster right after a revert, which one server has missed.
func (l *lineage) rescueAfterRevert(t *testing.T) {
	cli(t, l.Servers[0], "detach", "v")
	testkit.Check(t, l.Servers[2].Stop())
	cli(t, l.Servers[0], "snapshot", "revert", "v", "c", "--yes", "v")
	l.members["v"].blocks = l.members["c"].blocks
	file := filepath.Join(t.TempDir(), "v.raw")
	args := []string{"rescue", "assemble", "v", file}
	for _, s := range l.Servers {
		s.Kill()
		args = append(args, s.Disks...)
	}
	cli(t, l.Servers[0], args...)
	got, err := os.ReadFile(file)
	if want := l.lineageContent(); err != nil || !bytes.Equal(got, want) {
		t.Errorf("the rescued image is wrong at %d: %v", firstDifference(got, want), err)
	}
}

func (l *lineage) revertTo(t *testing.T, snapshot string) {
	t.Helper()
	cli(t, l.Servers[0], "detach", "v")
	mentions(t, cli(t, l.Servers[0], "snapshot", "revert", "v", snapshot, "--yes", "v"), "was reverted to snapshot "+snapshot)
	l.members["v"].blocks = maps.Clone(l.members[snapshot].blocks)
	l.attachLineage(t, l.Servers[0])
}

// lineageContent returns what "v" must contain.
func (l *lineage) lineageContent() []byte {
	want := make([]byte, grownLineageSize)
	for off, seed := range l.members["v"].blocks {
		copy(want[off:], noise(seed, off, lineageBlock))
	}
	return want
}

func (l *lineage) verifyLineage(t *testing.T) {
	t.Helper()
	got := make([]byte, grownLineageSize)
	for off := 0; off < len(got); off += 4 * mib {
		testkit.Check(t, l.members["v"].conn.read(int64(off), got[off:off+4*mib]))
	}
	if want := l.lineageContent(); !bytes.Equal(got, want) {
		t.Fatalf("the volume is wrong at %d", firstDifference(got, want))
	}
}

// awaitCleanDisks waits until the images of "v" hold each block of its content three times, and no
// other data.
func (l *lineage) awaitCleanDisks(t *testing.T) {
	t.Helper()
	testkit.Check(t, l.members["v"].conn.flush())
	want, zeros := l.lineageContent(), make([]byte, lineageBlock)
	testkit.Eventually(t, time.Minute, "the disks hold only the volume's current data", func() bool {
		right := 0
		for _, s := range l.Servers {
			for _, disk := range s.Disks {
				got, err := os.ReadFile(filepath.Join(disk, "volumes", l.members["v"].id, "head.img"))
				if !errors.Is(err, fs.ErrNotExist) {
					testkit.Check(t, err)
				}
				for off := 0; off < len(got); off += lineageBlock {
					switch b := got[off : off+lineageBlock]; {
					case bytes.Equal(b, zeros):
					case bytes.Equal(b, want[off:off+lineageBlock]):
						right++
					default:
						return false
					}
				}
			}
		}
		return right == 3*len(l.members["v"].blocks)
	})
}

// verifyDiffs runs `snapshot diff` with each list of arguments. It must report every block that
// differs, call only zeros zero, and add at most 5 % and 16 blocks.
func (l *lineage) verifyDiffs(t *testing.T, lists ...string) {
	t.Helper()
	for _, list := range lists {
		names := strings.Fields(list)
		base, snapshot := map[int64]uint64{}, l.members[names[len(names)-1]].blocks
		if len(names) == 2 {
			base = l.members[names[0]].blocks
		}
		reported := map[int64]bool{}
		for line := range strings.Lines(cli(t, l.Servers[0], append([]string{"snapshot", "diff", "-o", "json"}, names...)...)) {
			var r struct {
				Offset, Length int64
				Kind           string
			}
			testkit.Check(t, json.Unmarshal([]byte(line), &r))
			for off := r.Offset; off < r.Offset+r.Length; off += lineageBlock {
				if reported[off] = true; r.Kind == "zero" && snapshot[off] != 0 {
					t.Fatalf("diff %s calls the data at %d zero", list, off)
				}
			}
		}
		differing := 0
		for off, size := int64(0), l.stateOf(t, names[len(names)-1]).Volume.Size; off < size; off += lineageBlock {
			if base[off] == snapshot[off] {
				continue
			}
			if differing++; !reported[off] {
				t.Fatalf("diff %s misses the block at %d", list, off)
			}
		}
		result := fmt.Sprintf("diff %s reports %d blocks, of which %d differ", list, len(reported), differing)
		if t.Log(result); len(reported) > differing+differing/20+16 {
			t.Error("that is too many")
		}
	}
}
