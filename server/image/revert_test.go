package image

import (
	"slices"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/image/internal/datafile"
	"github.com/gabion-storage/gabion/server/image/internal/plain"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

// startRevert does what a replica does before the FinishClone of a revert.
func (k *kin) startRevert(to block.VolumeID, change ...func(*block.Clone)) (finish func() error) {
	k.t.Helper()
	finish = k.start(to, volA, change...)
	if k.has(volA) && getImage(k.t, k.disk, volA).Sealed() {
		testkit.Check(k.t, k.disk.Quarantine(volA, "reverted"))
		testkit.Check(k.t, k.disk.Purge(volA))
	}
	return finish
}

// revert reverts volA, and checks that it has stayed the base.
func (k *kin) revert(to block.VolumeID, change ...func(*block.Clone)) {
	k.t.Helper()
	testkit.Check(k.t, k.startRevert(to, change...)())
	a := getImage(k.t, k.disk, volA)
	info, err := a.source().Data.Raw.Stat()
	testkit.Check(k.t, err)
	if a.source().BaseChain() != k.image(to).snapshot().History || len(names(k.t, k.disk)) != len(k.disk.Images()) {
		k.t.Fatalf("the base was not reused: %q", names(k.t, k.disk))
	}
	if a.Sealed() || a.Generation() != k.last || a.Content() != k.last || info.Size != a.Size() || len(a.Behind()) > 0 {
		k.t.Fatalf("header %+v, file of %d bytes, marks %v", a.handle.Headers.Current(), info.Size, a.Behind())
	}
}

func (k *kin) grow(size int64) {
	a := k.image(volA)
	before := len(allGroups(a))
	k.content[volA] = append(k.content[volA], make([]byte, size-a.Size())...)
	testkit.Check(k.t, a.Grow(size))
	testkit.Check(k.t, a.Allocate(a.Generation(), allGroups(a)[before:]))
}

func TestRevertCostsItsChanges(t *testing.T) {
	for _, size := range []int64{kinGroup, 10 * kinGroup} {
		withAndWithoutReflink(t, size, func(t *testing.T, k *kin) {
			const changed = 16 * grain
			k.write(volA, 0, size)
			k.snapshot(volB)
			for off := int64(0); off < size; off += size / 16 {
				k.write(volA, off, grain)
			}
			finish := k.startRevert(volB)
			k.mem.SetCapacity(spaceUsed(t, k.disk) + extent)
			k.read.Store(0)
			k.written.Store(0)
			k.hook = func(op vfstest.Op) error {
				if op.Name == datafile.FileName && (op.Kind == "punch" || op.Kind == "clone") {
					t.Errorf("the image is fragmented by %+v", op)
				}
				return nil
			}
			testkit.Check(t, k.disk.Tidy(t.Context()))
			if testkit.Check(t, finish()); k.read.Load() != changed || k.written.Load() != changed {
				t.Errorf("read %d and wrote %d bytes for %d", k.read.Load(), k.written.Load(), changed)
			}
			k.mem.SetCapacity(2 * size)
			k.write(volA, grain, grain)
			k.snapshot(volC)
			m, _ := block.NewChangeMap(0, size)
			testkit.Check(t, k.image(volC).Diff(t.Context(), k.image(volB), m))
			if list := slices.Collect(m.Ranges()); len(list) != 1 || list[0].Length != grain {
				t.Errorf("the next backup has %v", list)
			}
			k.check(volA, volB)
		})
	}
}

func TestPowerCutDuringARevert(t *testing.T) {
	for name, prepare := range map[string]func(*kin){
		"overwritten": func(*kin) {},
		"grown": func(k *kin) {
			k.grow(3 * extent)
			k.write(volA, 2*extent-2*grain, 4*grain)
		},
		"moved away": func(k *kin) { testkit.Check(k.t, k.image(volA).Settle(1, nil, []block.GroupIndex{0})) },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			k, newest := newKin(t, false, 2*extent-grain), volC
			k.diverge()
			if prepare(k); name == "grown" {
				newest = volD
				k.snapshot(newest)
			}
			finish := k.startRevert(volB)
			k.cutPower(func() { testkit.Check(t, finish()) }, func(after *kin, finished bool) {
				if finished || after.has(volA) {
					after.check(volA)
				}
				if after.random.Uint64()%2 == 0 {
					testkit.Check(after.t, after.disk.Tidy(t.Context()))
				}
				after.revert([]block.VolumeID{volB, newest}[after.random.Uint64()%2])
				after.write(volA, 2*grain, grain)
				after.check(volA, volB, newest)
			})
		})
	}
}

func TestRevertAcrossSizesAndExtentGroups(t *testing.T) {
	withAndWithoutReflink(t, 2*extent, func(t *testing.T, k *kin) {
		k.diverge()
		k.grow(2 * kinGroup)
		k.write(volA, kinGroup-extent, 2*extent)
		k.snapshot(volD)
		k.revert(volB, func(c *block.Clone) { c.Size = 2 * kinGroup })
		a := k.image(volA)
		if groups, strangers, err := a.Unsettled([]block.GroupIndex{0}, 0); len(groups)+len(strangers) > 0 || err != nil {
			t.Fatalf("beyond the snapshot's groups: %v, %v, %v", groups, strangers, err)
		}
		testkit.Check(t, a.Allocate(a.Generation(), []block.GroupIndex{1}))
		k.check(volA)
		for _, to := range []block.VolumeID{volD, volC, volD, volB} {
			k.revert(to)
			testkit.Check(t, k.disk.Tidy(t.Context()))
			k.check(volA, volB, volC, volD)
		}
		k.grow(2 * kinGroup)
		k.check(volA)
	})
}

func TestRevertReplacesOnlyEarlierUnusedImages(t *testing.T) {
	k := newKin(t, false, 2*extent)
	k.diverge()
	want(t, k.start(volB, volA)(), block.ErrPrecondition)
	k.revert(volB)
	late := k.startRevert(volB)
	testkit.Check(t, k.startRevert(volC)())
	want(t, late(), block.ErrStale)
	k.check(volA, volB, volC)
}

func TestRevertKeepsBadBlocksBad(t *testing.T) {
	k := newKin(t, false, extent)
	check := k.damage()
	k.revert(volB)
	check(volA)
}

func TestRevertCopiesASnapshotThatChanges(t *testing.T) {
	withAndWithoutReflink(t, 2*extent, func(t *testing.T, k *kin) {
		k.diverge()
		finish := k.startRevert(volB)
		k.write(volB, 0, grain)
		testkit.Check(t, finish())
		k.check(volA, volB, volC)
		finish = k.startRevert(volC)
		testkit.Check(t, k.image(volC).Settle(k.image(volC).Generation(), nil, []block.GroupIndex{0}))
		testkit.Check(t, finish())
		k.check(volA, volB)
	})
}

func TestRevertWithoutRoomForNewerSnapshots(t *testing.T) {
	withAndWithoutReflink(t, kinGroup, func(t *testing.T, k *kin) {
		k.write(volA, 0, kinGroup)
		k.snapshot(volB)
		k.write(volA, 0, kinGroup)
		k.snapshot(volC)
		k.mem.SetCapacity(spaceUsed(t, k.disk) * 13 / 10)
		spaceUsed(t, k.disk) // refreshes the estimate
		if err := k.startRevert(volB)(); k.reflink {
			testkit.Check(t, err)
			k.hasFree(0.15)
		} else {
			want(t, err, block.ErrNoSpace)
			k.hasFree(0.01)
			k.mem.SetCapacity(4 * kinGroup)
			writes := k.count("write", datafile.FileName)
			if k.revert(volB); writes.Load() >= block.ExtentsPerGroup {
				t.Errorf("the second attempt started over, with %d writes", writes.Load())
			}
		}
		k.check(volA, volB, volC)
	})
}

func TestRevertWhileAMergeTurnsStoredBlocksIntoZeros(t *testing.T) {
	k := newKin(t, true, 2*extent)
	testkit.Check(t, do(k.image(volA), erase(block.OpZero, true, 0, extent)))
	k.snapshot(volB)
	k.snapshot(volC)
	k.trim(volA, 0, extent)
	k.write(volA, 0, 2*extent)
	testkit.Check(t, k.disk.Quarantine(volC, "deleted"))
	testkit.Check(t, k.disk.Purge(volC))
	k.hook = func(op vfstest.Op) error {
		if op.Kind == "punch" && op.Name == datafile.FileName && op.Offset == extent {
			k.hook = nil
			testkit.Check(t, k.disk.Tidy(t.Context()))
		}
		return nil
	}
	k.revert(volB)
	k.check(volA, volB)
}

func TestDiffOmitsWhatARevertHasUndone(t *testing.T) {
	k := newKin(t, false, 2*extent)
	k.write(volA, 13*grain, grain) // leaves a hole of one block
	k.diverge()
	k.write(volA, 12*grain, grain)
	k.revert(volB)
	k.write(volA, extent, grain)
	k.snapshot(volD)
	k.read.Store(0)
	m, _ := block.NewChangeMap(0, 2*extent)
	testkit.Check(t, k.image(volD).Diff(t.Context(), k.image(volB), m))
	if list := slices.Collect(m.Ranges()); len(list) != 1 || list[0].Offset != extent || k.read.Load() != 2*grain {
		t.Errorf("it reports %v after reading %d bytes", list, k.read.Load())
	}
}

func TestRevertSavesShortRangesOfZerosTogether(t *testing.T) {
	for _, length := range []int64{grain, plain.MinPunch} {
		k := newKin(t, false, extent)
		for off := int64(0); off < extent; off += extent / 8 {
			k.write(volA, off+length, extent/8-length)
		}
		k.snapshot(volB)
		for off := int64(0); off < extent; off += extent / 8 {
			k.write(volA, off, length)
		}
		k.snapshot(volC)
		finish, syncs := k.startRevert(volB), k.count("datasync", ".log")
		if testkit.Check(t, finish()); syncs.Load() > 3 {
			t.Errorf("%d syncs for 8 ranges of %d bytes", syncs.Load(), length)
		}
		k.check(volA, volB, volC)
	}
}

func TestShrinkingRevertWhileALargerSnapshotIsRewritten(t *testing.T) {
	const size = extent + 4*grain
	k := newKin(t, false, size)
	k.write(volA, 0, size)
	k.snapshot(volB)
	k.write(volA, 0, grain)
	k.grow(2 * extent)
	k.write(volA, size, grain)
	k.snapshot(volC)
	larger, finish := k.image(volC), k.startRevert(volB)
	k.hook = func(op vfstest.Op) (err error) {
		if op.Kind == "write" && op.Name == datafile.FileName && op.Offset == 0 {
			k.hook = nil
			clear(k.content[volC][size:]) // as the base has it by now
			err = do(larger, put(1, size, make([]byte, grain)))
		}
		return err
	}
	testkit.Check(t, finish())
	k.check(volA, volB, volC)
}
