package image

import (
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

const copiedLog, copiedPart = 2 * block.MaxFill, block.MaxFill

// interruptCopyingMerge deletes volC, and kills the process after a merge has copied copiedPart bytes
// although they are shared. test/compat produces this state with the release itself.
func (k *kin) interruptCopyingMerge() {
	h := k.image(volC).snapshot().History
	deleteImage(k.t, k.disk, volC)
	for _, i := range k.disk.OpenImages() {
		age(k.t, i)
	}
	k.leaveFree(2 * mergeAllowance)
	k.hook = func(op vfstest.Op) error {
		if op.Kind == "map" {
			return block.ErrUnsupported
		}
		return nil
	}
	for _, step := range []func(chain.Base) error{h.Chain.Merge, h.Chain.Commit} {
		testkit.Check(k.t, h.Borrow(step))
	}
	k.hook = nil
	k.mem.Kill()
}

func TestResharingFreesTheCopiesOfAMerge(t *testing.T) {
	clone := func(k *kin, id block.VolumeID) { testkit.Check(k.t, k.start(volC, id)()) }
	for name, c := range map[string]struct {
		share func(k *kin)
		freed int64
	}{
		"a clone": {func(k *kin) { clone(k, volD) }, copiedPart},
		"a clone that has changed": {func(k *kin) {
			clone(k, volD)
			k.write(volD, grain, copiedPart/2)
			k.write(volD, copiedPart, grain)
		}, copiedPart / 2},
		"two clones with a half each": {func(k *kin) {
			clone(k, volD)
			clone(k, volE)
			k.write(volD, 0, copiedPart/2)
			k.write(volE, copiedPart/2, copiedPart/2)
		}, copiedPart},
		"a deleted clone with a snapshot": {func(k *kin) {
			clone(k, volD)
			testkit.Check(k.t, k.start(volD, volE, cutsSnapshot)())
			deleteImage(k.t, k.disk, volD)
		}, copiedPart},
		"a clone that shares no remaining block": {func(k *kin) {
			clone(k, volD)
			k.write(volD, copiedPart, copiedLog-copiedPart)
		}, copiedPart},
		"a reverted volume": {func(k *kin) {
			k.snapshot(volE)
			k.leaveFree(k.stored() / 5)
			testkit.Check(k.t, k.startRevert(volC)())
		}, copiedPart},
	} {
		t.Run(name, func(t *testing.T) {
			k := newKin(t, true, copiedLog)
			k.middleLog(copiedLog, 0)
			c.share(k)
			k.interruptCopyingMerge()
			k.leaveFree(0)
			k.open()
			k.tidyFrees(c.freed)
		})
	}
}

// newCopiedLog has the oldest snapshot volE, then volB with copies of blocks of the clone volD.
func newCopiedLog(t *testing.T) *kin {
	k := newKin(t, true, copiedLog)
	k.write(volA, 0, copiedLog)
	for _, id := range []block.VolumeID{volE, volB, volC} {
		k.snapshot(id)
	}
	k.write(volA, 0, copiedLog)
	testkit.Check(t, k.start(volC, volD)())
	k.write(volD, copiedPart/2, grain) // the copies are two stretches
	k.interruptCopyingMerge()
	k.open()
	return k
}

func TestResharingAfterTheHeirWasDeletedToo(t *testing.T) {
	k := newCopiedLog(t)
	deleteImage(t, k.disk, volB)
	k.leaveFree(0)
	k.tidyFrees(copiedPart - grain)
}

func TestResharingWaitsUntilItsChainOpens(t *testing.T) {
	k := newCopiedLog(t)
	k.hook = func(vfstest.Op) error { return block.ErrUnavailable }
	want(t, k.disk.Tidy(t.Context()), block.ErrUnavailable)
	k.hook = nil
	k.tidyFrees(copiedPart - grain)
}

func TestResharingReturnsToRefusedBlocks(t *testing.T) {
	k := newCopiedLog(t)
	k.leaveFree(0)
	attempts := 0
	k.hook = func(op vfstest.Op) error {
		if op.Kind == "deduplicate" {
			if attempts++; attempts <= 3 {
				return block.ErrNoSpace
			}
		}
		return nil
	}
	k.tidyFrees(0)
	if attempts != 2 {
		t.Fatalf("%d attempts while the disk stayed full, want one for each stretch", attempts)
	}
	k.leaveFree(grain)
	k.tidyFrees(copiedPart - grain)
}

func TestResharingSparesAPreallocatedImage(t *testing.T) {
	k := newCopiedLog(t)
	testkit.Check(t, k.image(volD).SetDescription(preallocatedDescription(volD)))
	testkit.Check(t, k.disk.Tidy(t.Context()))
	if !testkit.Must(k.image(volD).source().Data.Raw.Mapped(0, copiedPart)) {
		t.Error("the image shares blocks again")
	}
}

func TestResharingResumesAfterAPowerCutAndRunsOnce(t *testing.T) {
	k := newCopiedLog(t)
	k.disk.device.Space.Reserve = device.BallastSize
	k.leaveFree(mergeAllowance / 2) // the merge stays unfinished
	k.cutPower(func() { testkit.Check(t, k.disk.Tidy(t.Context())) }, func(after *kin, _ bool) {
		testkit.Check(after.t, after.disk.Tidy(t.Context()))
		after.check(volB, volD, volE)
		if testkit.Must(after.image(volD).source().Data.Raw.Mapped(copiedPart-grain, grain)) {
			after.t.Error("the last copy remains")
		}
	})
	k.mem.Kill()
	k.open()
	k.read.Store(0)
	if testkit.Check(t, k.disk.Tidy(t.Context())); k.read.Load() > 0 {
		t.Errorf("a further start read %d bytes", k.read.Load())
	}
}

func TestRestartFreesTheUncommittedCopiesOfAMerge(t *testing.T) {
	k := newKin(t, false, copiedLog)
	k.middleLog(copiedLog, 0)
	k.snapshot(volD)
	h := k.image(volA).source().BaseChain()
	deleteImage(t, k.disk, volC)
	before := k.stored()
	testkit.Check(t, h.Borrow(h.Chain.Merge))
	k.mem.Kill()
	k.leaveFree(0)
	k.open()
	testkit.Check(t, k.disk.Tidy(t.Context()))
	if grown := k.stored() - before; grown > 0 {
		t.Errorf("the interrupted merge keeps %d bytes", grown)
	}
	k.check(volB)
}
