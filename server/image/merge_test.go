package image

import (
	"fmt"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/image/internal/index"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

const (
	// mergeAllowance is the manual's limit for the copies that a deletion makes.
	mergeAllowance = 16 << 20
	// indexSlack covers the manifests, journals and indexes of the chains in these tests.
	indexSlack = 1 << 20
)

// stored returns the bytes that the file system uses. Unlike Disk.Usage, it calls no hook.
func (k *kin) stored() int64 {
	dir := testkit.Must(k.mem.OpenDir("/disk"))
	defer dir.Close()
	space := testkit.Must(dir.Space())
	return space.Capacity - space.Available
}

// leaveFree shrinks the file system, as another program that fills it would.
func (k *kin) leaveFree(bytes int64) { k.mem.SetCapacity(k.stored() + bytes) }

// peakGrowth returns the most space that an operation takes at any time.
func (k *kin) peakGrowth(operation func()) (peak int64) {
	before, hook := k.stored(), k.hook
	k.hook = func(op vfstest.Op) error {
		if peak = max(peak, k.stored()-before); hook == nil {
			return nil
		}
		return hook(op)
	}
	operation()
	k.hook = hook
	return max(peak, k.stored()-before)
}

// middleLog gives the snapshot volC a log of size bytes. The older volB needs all but the last
// unneeded ones.
func (k *kin) middleLog(size, unneeded int64) {
	k.write(volA, 0, size)
	k.snapshot(volB)
	if unneeded > 0 {
		k.write(volA, size-unneeded, unneeded)
	}
	k.snapshot(volC)
	k.write(volA, 0, size)
}

func (k *kin) deleteAndTidy(id block.VolumeID) {
	k.t.Helper()
	deleteImage(k.t, k.disk, id)
	testkit.Check(k.t, k.disk.Tidy(k.t.Context()))
}

// tidyFrees checks that Tidy frees at least some bytes, and keeps all data.
func (k *kin) tidyFrees(bytes int64) {
	k.t.Helper()
	before := k.stored()
	for range 3 { // until the layers are idle, compacted and at rest
		testkit.Check(k.t, k.disk.Tidy(k.t.Context()))
	}
	if freed := before - k.stored(); freed < bytes {
		k.t.Errorf("%d bytes were freed, want %d", freed, bytes)
	}
	k.check(k.disk.Images()...)
}

// hasDeletedLayers checks the number of layers that await their merge.
func (k *kin) hasDeletedLayers(expected int) {
	k.t.Helper()
	count := 0
	for _, h := range k.disk.histories.All() {
		count += len(testkit.Must(h.Chain.Census()).Layers) - len(h.Chain.Layers())
	}
	if count != expected {
		k.t.Fatalf("%d deleted layers remain, want %d", count, expected)
	}
}

// failOnLogs returns a hook that fails one kind of operation on all logs.
func failOnLogs(kind string, err error) vfstest.Hook {
	return func(op vfstest.Op) error {
		if op.Kind == kind && strings.HasSuffix(op.Name, ".log") {
			return err
		}
		return nil
	}
}

func TestDeletionTakesBoundedSpace(t *testing.T) {
	for name, c := range map[string]struct {
		prepare func(k *kin, size int64)
		copies  int64
	}{
		"private blocks": {copies: mergeAllowance, prepare: func(k *kin, size int64) { k.middleLog(size, 0) }},
		"after a clone": {prepare: func(k *kin, size int64) {
			k.middleLog(size, 0)
			testkit.Check(k.t, k.start(volC, volD)())
		}},
		"after writes to a clone": {copies: mergeAllowance, prepare: func(k *kin, size int64) {
			k.middleLog(size, 0)
			testkit.Check(k.t, k.start(volC, volD)())
			for off := int64(0); off < size; off += extent {
				k.write(volD, off+grain, extent/2)
			}
		}},
		"after a revert by reflinks": {prepare: func(k *kin, size int64) {
			k.middleLog(size, 0)
			k.snapshot(volE)
			k.leaveFree(k.stored() / 5)
			testkit.Check(k.t, k.startRevert(volC)())
		}},
		"after a trim beside a clone": {prepare: func(k *kin, size int64) {
			k.write(volA, 0, size)
			k.snapshot(volB)
			k.snapshot(volC)
			testkit.Check(k.t, k.start(volA, volD)())
			k.trim(volA, 0, size)
		}},
	} {
		for _, size := range []int64{4 << 20, 40 << 20} {
			t.Run(fmt.Sprintf("%s/%d MiB", name, size>>20), func(t *testing.T) {
				k := newKin(t, true, size)
				c.prepare(k, size)
				k.leaveFree(2 * (size + mergeAllowance))
				before, index := k.stored(), size*12/1000+indexSlack/4
				peak := k.peakGrowth(func() { k.deleteAndTidy(volC) })
				if grown := k.stored() - before; peak > c.copies+index || grown > index {
					t.Errorf("the deletion took up to %d bytes, and keeps %d", peak, grown)
				}
				k.hasDeletedLayers(0)
				k.check(k.disk.Images()...)
			})
		}
	}
}

func TestPostponedMergeFreesWhatNoSnapshotNeeds(t *testing.T) {
	const size, unneeded = 8 << 20, 3 << 20
	for name, obstruct := range map[string]func(k *kin){
		"no room": func(k *kin) { k.leaveFree(indexSlack) },
		"refused reflinks": func(k *kin) {
			testkit.Check(k.t, k.start(volB, volD)())
			k.hook = failOnLogs("clone", block.ErrNoSpace)
		},
		"unreadable extent map": func(k *kin) { k.hook = failOnLogs("map", block.ErrIO) },
	} {
		t.Run(name, func(t *testing.T) {
			k := newKin(t, true, size)
			k.middleLog(size, unneeded)
			k.snapshot(volE)
			k.write(volA, 0, unneeded)
			obstruct(k)
			for _, id := range []block.VolumeID{volC, volE} { // the second does not wait for the first
				before := k.stored()
				peak := k.peakGrowth(func() { k.deleteAndTidy(id) })
				if freed := before - k.stored(); peak > indexSlack/2 || freed < unneeded-indexSlack/2 {
					t.Errorf("the deletion took up to %d bytes, and freed %d", peak, freed)
				}
				k.hasDeletedLayers(1)
				k.check(k.disk.Images()...)
			}
			k.hook = nil
			k.leaveFree(2 * mergeAllowance)
			testkit.Check(t, k.disk.Tidy(t.Context()))
			k.hasDeletedLayers(0)
			k.check(k.disk.Images()...)
		})
	}
}

func TestPowerCutDuringAMerge(t *testing.T) {
	t.Run("reflinks", func(t *testing.T) { cutPowerDuringAMerge(t, 35*grain) })
	t.Run("reflinks and copies", func(t *testing.T) { cutPowerDuringAMerge(t, 10*grain) })
}

// cutPowerDuringAMerge merges a log that a clone shares, except for some blocks at an offset.
func cutPowerDuringAMerge(t *testing.T, private int64) {
	k := newKin(t, true, kinGroup)
	k.middleLog(40*grain, 8*grain)
	testkit.Check(t, k.start(volC, volD)())
	k.write(volD, private, 5*grain)
	age(t, k.image(volA))
	age(t, k.image(volD))
	deleteImage(t, k.disk, volC)
	k.cutPower(func() { testkit.Check(t, k.disk.Tidy(t.Context())) }, func(after *kin, _ bool) {
		after.check(volB)
		testkit.Check(after.t, after.disk.Tidy(t.Context()))
		after.hasDeletedLayers(0)
		after.check(volA, volB, volD)
	})
}

func TestMergeWithLargeBlocksNeedsRoomForAllCopies(t *testing.T) {
	const size = 4 << 20
	k := newKin(t, true, size)
	k.disk.device.LargeBlocks = true
	k.middleLog(size, 0)
	k.leaveFree(mergeAllowance + size + indexSlack)
	k.deleteAndTidy(volC)
	testkit.Check(t, k.disk.Tidy(t.Context()))
	k.hasDeletedLayers(1)
	k.leaveFree(mergeAllowance + 2*size + indexSlack)
	k.tidyFrees(0)
	k.hasDeletedLayers(0)
}

func TestMergeWithLargeBlocksWaitsForAClone(t *testing.T) {
	const size = 4 << 20
	k := newKin(t, true, size)
	k.disk.device.LargeBlocks = true
	k.middleLog(size, 0)
	testkit.Check(t, k.start(volC, volD)())
	k.write(volD, 0, size/2)
	deleteImage(t, k.disk, volC)
	if peak := k.peakGrowth(func() { k.tidyFrees(0) }); peak > indexSlack {
		t.Errorf("a merge that cannot end took %d bytes", peak)
	}
	deleteImage(t, k.disk, volD)
	k.tidyFrees(0)
	k.hasDeletedLayers(0)
}

func TestMergeOnAFullDiskWritesNoEntryThatFreesNothing(t *testing.T) {
	const shared, private = 8 << 20, 1 << 20
	k := newKin(t, true, shared+private)
	k.write(volA, 0, shared+private)
	k.snapshot(volB)
	for off := int64(0); off < shared; off += 2 * grain {
		k.write(volA, off, grain)
	}
	k.write(volA, shared, private)
	k.snapshot(volC)
	k.write(volA, 0, shared+private)
	testkit.Check(t, k.start(volC, volD)())
	k.write(volD, shared, private)
	deleteImage(t, k.disk, volC)
	k.leaveFree(4 * index.PageSize) // one segment and the manifests
	k.tidyFrees(private - 2*index.PageSize)
}

func TestMergeCopiesNoMoreUntilTheOriginalsAreFree(t *testing.T) {
	const size = mergeAllowance + 4<<20
	k := newKin(t, true, size)
	k.middleLog(size, 0)
	deleteImage(t, k.disk, volC)
	k.hook = failOnLogs("punch", block.ErrNoSpace)
	peak := k.peakGrowth(func() {
		for range 3 {
			want(t, k.disk.Tidy(t.Context()), block.ErrNoSpace)
		}
	})
	if peak > mergeAllowance+indexSlack {
		t.Errorf("the deletion took %d bytes", peak)
	}
	k.hook = nil
	k.tidyFrees(mergeAllowance - indexSlack)
	k.hasDeletedLayers(0)
}
