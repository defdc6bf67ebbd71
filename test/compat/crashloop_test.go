package compat

import (
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

const (
	// copyingRelease fills its disks when it deletes a snapshot whose log a clone shares. It then
	// panics at every start.
	copyingRelease = "738e4d7"
	// sharedLog is more than the smallest XFS has free beside the volume and that log.
	sharedLog = 84 << 20
)

// restoredFamily is db, its snapshots monday and tuesday, and a clone that shares tuesday's log.
type restoredFamily struct {
	*testCluster
	db, monday, restored *volume
	free                 []int64 // on each server's disk
}

func newRestoredFamily(t *testing.T, b *build) *restoredFamily {
	b.binary.get(t)
	current.binary.get(t)
	f := &restoredFamily{testCluster: newClusterOf(t, b, rig.Spec{Disks: rig.XFS(rig.SmallestXFS)})}
	f.db = f.create(t, "db", "--size", fmt.Sprint(sharedLog))
	f.overwrite(t, sharedLog)
	f.monday = f.db.snapshot(t, "monday")
	tuesday := f.db.snapshot(t, "tuesday")
	f.overwrite(t, sharedLog)
	f.restored = tuesday.clone(t, "restored")
	f.restored.waitInSync(t)
	f.releasedCLI(t, "detach", "tuesday")
	for _, s := range f.servers {
		f.free = append(f.free, freeOn(t, s))
	}
	return f
}

func (f *restoredFamily) overwrite(t *testing.T, size int64) {
	conn, data := f.db.dial(t, f.servers[0]), make([]byte, 1<<20)
	for off := int64(0); off < size; off += int64(len(data)) {
		w := f.db.log.Write(off, int64(len(data)), false)
		w.Fill(data)
		_, err := conn.WriteAt(data, off)
		testkit.Check(t, err)
		w.Acked()
	}
	testkit.Check(t, errors.Join(conn.Flush(), conn.Close()))
	f.db.waitInSync(t)
}

func freeOn(t *testing.T, s *cluster.Server) int64 {
	var fs syscall.Statfs_t
	testkit.Check(t, syscall.Statfs(s.Disks[0], &fs))
	return int64(fs.Bavail) * fs.Bsize
}

// checkDeleted requires that tuesday's log goes at no cost, and that all replicas keep their data.
func (f *restoredFamily) checkDeleted(t *testing.T) {
	const slack = 1 << 20
	for n, s := range f.servers {
		testkit.Succeeds(t, timeout, func() error {
			logs, err := filepath.Glob(filepath.Join(s.Disks[0], "snapshots", "*", "*.log"))
			if free := freeOn(t, s); len(logs) != 1 || free < f.free[n]-slack {
				return fmt.Errorf("%s has %d logs, and %d of formerly %d free bytes", s.Node, len(logs), free, f.free[n])
			}
			return err
		})
		t.Logf("%s had %d KiB free before the deletion, and has %d now", s.Node, f.free[n]>>10, freeOn(t, s)>>10)
	}
	f.overwrite(t, groupSize)
	f.restored.write(t, f.servers[0], seeded(t), groupSize)
	for _, v := range []*volume{f.db, f.monday, f.restored} {
		for _, s := range v.waitInSync(t) {
			v.move(t, s)
			conn := v.dial(t, s)
			testkit.Check(t, errors.Join(v.log.Verify(conn, sharedLog), conn.Close()))
		}
	}
}

func panics(s *cluster.Server) int { return strings.Count(s.Log(), "panic: runtime error") }

// isMerging reports whether the release has yet to fill its disk. It then panics at each start,
// unless its last copy happens to leave room for a checkpoint, which depends on the kernel.
func isMerging(s *cluster.Server) bool {
	return panics(s) < 2 && !strings.Contains(s.Log(), "cannot free the space of deleted snapshots")
}

// These two tests are not parallel, because their disks are in memory.
func TestUpgradeEndsTheCrashLoop(t *testing.T) {
	f := newRestoredFamily(t, releases[slices.IndexFunc(releases, func(b *build) bool { return b.name == copyingRelease })])
	f.releasedCLI(t, "snapshot", "delete", "tuesday")
	testkit.Eventually(t, timeout, "every disk is full", func() bool {
		for _, s := range f.servers {
			select {
			case <-s.Exited():
				testkit.Check(t, s.Launch())
			default:
			}
		}
		return !slices.ContainsFunc(f.servers, isMerging)
	})
	for _, s := range f.servers {
		s.Kill()
		free := freeOn(t, s)
		if t.Logf("%s has panicked %d times, and has %d KiB free", s.Node, panics(s), free>>10); free > 4<<20 {
			t.Fatal("the release has not filled the disk")
		}
	}
	f.startCurrent(t, f.servers...)
	f.checkDeleted(t)
}

func TestDeletionAfterARestoreTakesNoSpace(t *testing.T) {
	f := newRestoredFamily(t, current)
	f.releasedCLI(t, "snapshot", "delete", "tuesday")
	f.checkDeleted(t)
}
