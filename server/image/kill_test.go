package image

import (
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/image/internal/index"
	"github.com/gabion-storage/gabion/server/vfs"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

// TestKillAtEveryOperation kills the process before each file operation, lets a successor repeat
// the work, and then cuts the power. The successor sees the first process's unsynced writes in the
// page cache, and must not assume that they are durable.
func TestKillAtEveryOperation(t *testing.T) {
	t.Run("plain", func(t *testing.T) { killAtEveryOperation(t, false, 3*strikeEvery) })
	t.Run("checksums", func(t *testing.T) { killAtEveryOperation(t, true, strikeEvery) })
}

func killAtEveryOperation(t *testing.T, sums bool, step int) {
	var seen paths
	if sums {
		defer seen.require(t, false)
	}
	for at := 1; ; at += step {
		m := labFS(t)
		n, writer := 0, newDriver(t)
		writer.reseed(1, &seen)
		dying := func(vfstest.Op) error {
			if n++; n == at {
				panic(errCut)
			}
			return nil
		}
		finished := survives(func() { lifetime(t, writer, m, dying, true, sums, func() {}) })
		m.Kill()
		// A step's confirmed result must also hold before the next sync.
		d := lifetime(t, writer, m, new(vfstest.Rules).Hook, false, sums, func() {
			d := openDisk(t, m.Crash(0))
			i := getImage(t, d, volA)
			if lost := i.Lost([]block.GroupIndex{0, 1, 2}); len(lost) > 0 {
				t.Fatalf("killed before operation %d, repeated: lost %v", at, lost)
			}
			isAll(t, get(t, i, 16*extent, extent), 0)
			isAll(t, get(t, i, 32*extent, extent), 0)
			testkit.Check(t, d.Close())
		})
		for seed := range uint64(3) {
			verifyAfterKill(t, at, m.Crash(seed), sums)
		}
		testkit.Check(t, d.Close())
		if finished {
			t.Logf("%d file operations", at-1)
			return
		}
	}
}

// survives reports whether f came to its end.
func survives(f func()) (finished bool) {
	defer func() {
		if r := recover(); r != nil && r != errCut { //nolint:errorlint // the very value
			panic(r)
		}
	}()
	f()
	return true
}

// lifetime is a repeatable workload. The first process finds old bytes where it allocates extent
// group 1 and restores group 2. look is called after steps that no data sync follows.
func lifetime(t *testing.T, writer *driver, fs vfs.FS, hook vfstest.Hook, first, sums bool, look func()) *Disk {
	config := labConfig()
	if sums {
		config.Mode = Direct
	}
	d, err := writer.open(fs, hook, config)
	testkit.Check(t, err)
	i, err := d.CreateImage(Description{ID: volA, Name: "a", Size: 33 * extent})
	testkit.Check(t, err)
	if first {
		for _, off := range []int64{16 * extent, 32 * extent} {
			_, err = i.source().Data.Raw.WriteAt(aligned(fill(0xee, extent)), off)
			testkit.Check(t, err)
		}
		testkit.Check(t, i.source().Data.Raw.Sync())
	}
	testkit.Check(t, i.Seal(2, 0))
	testkit.Check(t, i.SetChecksums(sums))
	testkit.Check(t, i.Allocate(2, []block.GroupIndex{0, 1}))
	testkit.Check(t, i.Restore(2, []block.GroupIndex{2}))
	look()
	if sums { // as a new primary does
		vouchAfterCrash(t, i, 0)
	}
	testkit.Check(t, writer.write(i, put(1, 0, fill(1, 4096))))
	testkit.Check(t, writer.write(i, put(2, 5*region, fill(2, 512))))
	testkit.Check(t, i.Checkpoint())
	testkit.Check(t, i.Grow(36*extent))
	look()
	testkit.Check(t, writer.write(i, put(3, 36*extent-4096, fill(3, 4096))))
	testkit.Check(t, i.Sync())
	testkit.Check(t, i.ClearDirtyBits(3, false))
	testkit.Check(t, writer.write(i, put(4, 0, fill(4, 4096)), put(4, 8*region, fill(3, 12*grain))))
	var writes []*block.IO
	for n := range int64(12) {
		writes = append(writes, put(4, 8*region+n*grain, fill(4, grain)))
	}
	testkit.Check(t, writer.write(i, writes...))
	testkit.Check(t, i.Sync())
	comeAndGo(t, writer, d, sums)
	g := block.Generation(2)
	if first {
		g = 1
	}
	testkit.Check(t, i.StartClone(block.Clone{Volume: volC, Name: "c", Size: 36 * extent, Generation: g, ExtentGroups: []block.GroupIndex{0, 1}}))
	testkit.Check(t, writer.write(i, put(5, 0, fill(5, 4096))))
	testkit.Check(t, i.FinishClone(t.Context(), volC))
	testkit.Check(t, writer.write(i, put(6, 0, fill(4, 4096))))
	testkit.Check(t, i.Sync())
	return d
}

// verifyClones checks the clone that was created before the last writes.
func verifyClones(t *testing.T, at int, d *Disk) {
	t.Helper()
	i := getImage(t, d, volC)
	if lost := i.Lost([]block.GroupIndex{0, 1, 2}); i.Generation() != 2 || len(lost) != 4 || lost[0] != 32 {
		t.Fatalf("killed before operation %d: the new volume has generation %d, and lacks %v", at, i.Generation(), lost)
	}
	isAll(t, get(t, i, 0, 4096), 4)
	isAll(t, get(t, i, 8*region, 12*grain), 4)
	isAll(t, get(t, i, 5*region, 512), 2)
	isAll(t, get(t, i, 16*extent, extent), 0)
}

// comeAndGo migrates extent group 0 off the disk and group 1 onto it, whatever state the previous
// process left.
func comeAndGo(t *testing.T, writer *driver, d *Disk, sums bool) {
	i, err := d.CreateImage(Description{ID: volB, Name: "b", Size: 32 * extent})
	testkit.Check(t, err)
	testkit.Check(t, i.Seal(2, 0))
	testkit.Check(t, i.SetChecksums(sums))
	testkit.Check(t, i.Settle(2, nil, []block.GroupIndex{0, 1}))
	testkit.Check(t, i.Allocate(2, []block.GroupIndex{0}))
	testkit.Check(t, writer.write(i, put(1, 0, fill(5, 4096))))
	testkit.Check(t, i.Arrive(2, []block.GroupIndex{1}))
	testkit.Check(t, writer.write(i, put(2, 16*extent+region, fill(6, 4096))))
	testkit.Check(t, i.Arrive(2, []block.GroupIndex{1}))
	testkit.Check(t, writer.write(i, put(3, 16*extent, fill(7, 4096))))
	testkit.Check(t, i.Sync())
	testkit.Check(t, i.Settle(2, []block.GroupIndex{1}, []block.GroupIndex{0}))
}

func verifyMigrations(t *testing.T, at int, d *Disk) {
	t.Helper()
	i := getImage(t, d, volB)
	unsettled, strangers, err := i.Unsettled([]block.GroupIndex{1}, 0)
	testkit.Check(t, err)
	if lost := i.Lost([]block.GroupIndex{0, 1}); len(unsettled)+len(strangers) > 0 || len(lost) != block.ExtentsPerGroup || lost[0] != 0 {
		t.Fatalf("killed before operation %d: unsettled %v, strangers %v, not here %v", at, unsettled, strangers, lost)
	}
	if data, err := i.source().Data.Raw.SeekData(0); err != nil || data != 16*extent {
		t.Fatalf("killed before operation %d: the first data is at %d, %v", at, data, err)
	}
	isAll(t, get(t, i, 16*extent, 4096), 7)
	isAll(t, get(t, i, 16*extent+4096, extent), 0)
}

func verifyAfterKill(t *testing.T, at int, fs vfs.FS, sums bool) {
	t.Helper()
	d := openDisk(t, fs)
	if sums {
		verifySums(t, at, d)
	}
	i, err := d.Image(volA)
	if err != nil {
		t.Fatalf("killed before operation %d: %v", at, err)
	}
	testkit.Check(t, d.checkInvariants())
	if lost := i.Lost([]block.GroupIndex{0, 1, 2}); len(lost) > 0 || i.Generation() != 2 || i.Size() != 36*extent {
		t.Fatalf("killed before operation %d: lost %v, generation %d, size %d", at, lost, i.Generation(), i.Size())
	}
	isAll(t, get(t, i, 0, 4096), 4)
	isAll(t, get(t, i, 8*region, 12*grain), 4)
	isAll(t, get(t, i, 5*region, 512), 2)
	isAll(t, get(t, i, 16*extent, extent), 0)
	isAll(t, get(t, i, 32*extent, extent), 0)
	isAll(t, get(t, i, 36*extent-4096, 4096), 3)
	for e, need := range map[block.ExtentIndex]struct{ behind, unflushed uint64 }{0: {1 | 1<<5, 1}, 32: {index.Everywhere, 0}, 35: {index.Everywhere, 0}} {
		if behind, unflushed := dirtyExtentsOf(i, e); behind&need.behind != need.behind || unflushed&need.unflushed != need.unflushed {
			t.Fatalf("killed before operation %d: extent %d is marked %x and %x, not %x", at, e, behind, unflushed, need)
		}
	}
	verifyMigrations(t, at, d)
	verifyClones(t, at, d)
	testkit.Check(t, d.Close())
}

// vouchAfterCrash vouches for an extent, which may have doubts but no bad or unchecked blocks.
func vouchAfterCrash(t *testing.T, i *Image, e block.ExtentIndex) {
	t.Helper()
	found, err := inspectExtent(i, e)
	testkit.Check(t, err)
	for n, b := range found {
		if b.Condition != block.Good && b.Condition != block.Plausible && b.Condition != block.Suspect {
			t.Fatalf("block %d of extent %d has condition %d", n, e, b.Condition)
		}
	}
	testkit.Check(t, i.Resolve(vouchers(int64(e)*extent, found)))
}

// verifySums turns checksums on, so that all later reads are verified. Only the extents that were
// written last need a verdict for that.
func verifySums(t *testing.T, at int, d *Disk) {
	t.Helper()
	for _, id := range []block.VolumeID{volA, volB, volC} {
		testkit.Check(t, getImage(t, d, id).SetChecksums(true))
	}
	vouchAfterCrash(t, getImage(t, d, volA), 0)
	vouchAfterCrash(t, getImage(t, d, volB), 16)
	if n := d.Integrity(); n.CorruptBlocks+n.DamagedPages != 0 {
		t.Fatalf("killed before operation %d: %+v", at, n)
	}
}
