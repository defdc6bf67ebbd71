package cluster_test

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// After 100 snapshots, the work on a volume's family follows its stored bytes. GABION_AGED_MIB sets
// the smaller size.
func TestSnapshotsDoNotAge(t *testing.T) {
	t.Parallel()
	smaller, err := strconv.ParseInt(cmp.Or(os.Getenv("GABION_AGED_MIB"), "16"), 10, 64)
	testkit.Check(t, err)
	for _, size := range []int64{smaller * mib, 10 * smaller * mib} {
		t.Run(fmt.Sprint(size/mib, "MiB"), func(t *testing.T) {
			t.Parallel()
			ageDatabase(t, newDatabase(t, size))
		})
	}
}

// ageDatabase has subtests that -run can select. Each leaves three replicas in sync.
func ageDatabase(t *testing.T, d *database) {
	const rounds, compared = 100, 9
	n1, n2, n3 := d.Servers[0], d.Servers[1], d.Servers[2]
	newScan, first := d.scanReads(t), d.age(t, compared)
	for range rounds - 2*compared {
		d.age(t, 1)
	}
	last := d.age(t, compared)
	for _, s := range d.Servers {
		d.awaitOn(t, s)
	}
	t.Run("snapshot", func(t *testing.T) { compareSnapshotCosts(t, first, last) })
	t.Run("space", func(t *testing.T) { d.requireThin(t, n1) })
	t.Run("scan", func(t *testing.T) {
		agedScan := d.scanReads(t)
		if t.Logf("%d device reads, and %d when the volume was new", agedScan, newScan); agedScan > newScan+newScan/20 {
			t.Error("that is over 5 % more")
		}
	})
	t.Run("damage", func(t *testing.T) { d.repairLog(t, n2) })

	d.AwaitVoters(t)
	w := rig.StartWriter(t, d.conn, rig.Load{Offsets: []int64{d.size}, Rate: 1})
	t.Run("return", func(t *testing.T) {
		testkit.Check(t, n3.Stop())
		d.age(t, databaseSnapshots/4)
		d.copyTo(t, n3, func() { ready(t, n3) })
	})
	unchangedSince := time.Now()
	n4 := d.AddWith(t, cluster.Options{Rack: n2.Rack})
	t.Run("drain", func(t *testing.T) { d.copyTo(t, n4, func() { cli(t, n1, "node", "drain", n2.Node) }) })
	n5 := d.AddWith(t, cluster.Options{Rack: n3.Rack})
	t.Run("rebuild", func(t *testing.T) {
		d.Servers = slices.DeleteFunc(d.Servers, func(s *cluster.Server) bool { return s == n3 })
		d.copyTo(t, n5, n3.Kill)
	})
	t.Run("scrubs", func(t *testing.T) { d.scrubOnSchedule(t, max(time.Minute, time.Since(unchangedSince))) })
	w.Stop(t)
}

// compareSnapshotCosts compares medians, because checkpoints and XFS also write in the background.
func compareSnapshotCosts(t *testing.T, first, last []rig.IO) {
	for what, c := range map[string]struct {
		count func(rig.IO) int64
		slack int64 // for the metadata of the kept snapshots, at any size
	}{
		"requests": {func(io rig.IO) int64 { return io.Reads + io.Writes }, 0},
		"KiB":      {func(io rig.IO) int64 { return (io.ReadBytes + io.WrittenBytes) >> 10 }, 3 * 32},
	} {
		median := func(costs []rig.IO) int64 {
			sorted := slices.SortedFunc(slices.Values(costs), func(a, b rig.IO) int { return cmp.Compare(c.count(a), c.count(b)) })
			return c.count(sorted[len(sorted)/2])
		}
		early, late := median(first), median(last)
		if t.Logf("%s of a snapshot on three disks: %d at first, %d at last", what, early, late); late > early+early/4+c.slack {
			t.Error("that is over a quarter more")
		}
	}
}

// scanReads returns the device reads of a sequential read. It takes the lower of two counts, which
// leaves out background work.
func (d *database) scanReads(t *testing.T) int64 {
	count := func() int64 {
		before := d.IO(t)
		d.live.scan(t, d.conn)
		return d.IO(t).Sub(before).Reads
	}
	first := count()
	return min(first, count())
}

// requireThin waits, because a disk frees the space of deleted snapshots in the background.
func (d *database) requireThin(t *testing.T, s *cluster.Server) {
	t.Helper()
	var ratio float64
	testkit.Succeeds(t, 90*time.Second, func() error {
		if ratio = float64(fileSystemUsed(t, s.Disks[0])-d.filledSpace) / float64(d.changed()); ratio > 1.5 {
			return fmt.Errorf("the snapshots on %s take %.2f times the changed bytes, want at most 1.5", s.Node, ratio)
		}
		return nil
	})
	t.Logf("the snapshots on %s take at most %.2f times the changed bytes", s.Node, ratio)
}

// limitReads fails if some work reads more than twice the stored bytes from any disk.
func (d *database) limitReads(t *testing.T, work func()) {
	t.Helper()
	var before []rig.IO
	for _, s := range d.Servers {
		before = append(before, rig.DiskIO(t, s.Disks...))
	}
	work()
	for i, s := range d.Servers {
		ratio := float64(rig.DiskIO(t, s.Disks...).Sub(before[i]).ReadBytes) / float64(d.stored())
		if t.Logf("%s read %.2f times the stored bytes", s.Node, ratio); ratio > 2 {
			t.Error("that is more than twice")
		}
	}
}

// copyTo checks the copy to a server that an event causes.
func (d *database) copyTo(t *testing.T, target *cluster.Server, event func()) {
	d.limitReads(t, func() {
		event()
		d.awaitOn(t, target)
	})
	d.verifyOn(t, target)
	d.requireThin(t, target)
}

// scrubOnSchedule restarts the servers with an interval after which the whole family is due.
func (d *database) scrubOnSchedule(t *testing.T, interval time.Duration) {
	began := time.Now().UnixNano()
	for _, s := range d.Servers {
		testkit.Check(t, s.Stop())
		s.Flags = append(s.Flags, "--scrub-interval", interval.Truncate(time.Second).String(), "--rebuild-after", "0")
	}
	d.limitReads(t, func() {
		for _, s := range d.Servers {
			testkit.Check(t, s.Launch())
		}
		d.awaitAll(t, "scrubbed", func(v *metapb.GetVolumeResponse) bool {
			last := v.GetVolume().GetIntegrity().GetLast()
			return last.GetStartedAt() > began && !last.GetPartial()
		})
	})
}

// repairLog overwrites the log of a snapshot in the middle. One scrub must repair its blocks, also
// for the older snapshots that read them.
func (d *database) repairLog(t *testing.T, s *cluster.Server) {
	var logs []string
	testkit.Eventually(t, 90*time.Second, "each snapshot has one log", func() bool {
		logs, _ = filepath.Glob(filepath.Join(s.Disks[0], "snapshots", "*", "*.log"))
		return len(logs) == len(d.snapshots)
	})
	slices.SortStableFunc(logs, func(a, b string) int { return cmp.Compare(len(a), len(b)) }) // by number
	const middle = databaseSnapshots / 2
	f, err := os.OpenFile(logs[middle], os.O_WRONLY, 0)
	testkit.Check(t, err)
	_, err = f.Write(bytes.Repeat([]byte{'X'}, int(testkit.Must(f.Stat()).Size())))
	testkit.Check(t, errors.Join(err, f.Sync(), f.Close()))

	if got, want := scrubVolume(t, s, d.snapshots[middle].name), int(d.changedPerRound()/rig.BlockSize); got != want {
		t.Errorf("the scrub repaired %d blocks, want the log's %d", got, want)
	}
	d.verifyOn(t, s)
	for _, other := range d.Servers {
		if n := metric(t, other, corruptBlocks); other != s && n > 0 {
			t.Errorf("%s counts %v corrupt blocks", other.Node, n)
		}
	}
}
