package image

import (
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

const copiedLog, copiedPart = 2 * block.MaxFill, block.MaxFill

// interruptCopyingMerge deletes volC, and kills the process after a merge has copied copiedPart bytes
// although they are shared. test/compat produces this state with the release itself.
func (k *kin) interruptCopyingMerge() {
	h := k.image(volC).logged.history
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
	for _, step := range []func(chain.Base) error{h.chain.Merge, h.chain.Commit} {
		testkit.Check(k.t, h.borrow(step))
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
			before := k.stored()
			k.open()
			testkit.Check(t, k.disk.Tidy(t.Context()))
			if freed := before - k.stored(); freed < c.freed {
				t.Errorf("%d bytes were freed, want %d", freed, c.freed)
			}
			k.check(k.disk.Images()...)
		})
	}
}

// A preallocated clone relies on this: it has the same content, but must keep its own blocks.
func TestResharingSparesAnImageThatSharesNothing(t *testing.T) {
	k := newKin(t, true, copiedLog)
	k.middleLog(copiedLog, 0)
	testkit.Check(t, do(summedImage(t, k.disk, volD, copiedLog), put(1, 0, k.content[volC])))
	testkit.Check(t, k.start(volC, volE)())
	k.interruptCopyingMerge()
	k.open()
	testkit.Check(t, k.disk.Tidy(t.Context()))
	if !testkit.Must(k.image(volD).img.Mapped(0, copiedLog)) {
		t.Error("the image shares blocks")
	}
}

func TestRestartFreesTheUncommittedCopiesOfAMerge(t *testing.T) {
	k := newKin(t, false, copiedLog)
	k.middleLog(copiedLog, 0)
	k.snapshot(volD)
	h := k.image(volA).history()
	deleteImage(t, k.disk, volC)
	before := k.stored()
	testkit.Check(t, h.borrow(h.chain.Merge))
	k.mem.Kill()
	k.leaveFree(0)
	k.open()
	testkit.Check(t, k.disk.Tidy(t.Context()))
	if grown := k.stored() - before; grown > 0 {
		t.Errorf("the interrupted merge keeps %d bytes", grown)
	}
	k.check(volB)
}
