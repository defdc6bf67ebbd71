package image

import (
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
)

func TestTrimUnderASnapshotCopiesNothing(t *testing.T) {
	for _, size := range []int64{kinGroup, 10 * kinGroup} {
		k := newKin(t, true, size)
		k.write(volA, 0, size)
		k.snapshot(volB)
		k.read.Store(0)
		k.written.Store(0)
		k.trim(volA, 0, size)
		if t.Logf("%d bytes: read %d, wrote %d", size, k.read.Load(), k.written.Load()); k.read.Load() > 0 || k.written.Load() > size/10 {
			t.Error("it has transferred more than the journal")
		}
		k.check(volA, volB)
	}
}

func TestHandedOverBlocksKeepTheirConditions(t *testing.T) {
	for _, refused := range []bool{false, true} {
		k := newKin(t, true, 3*extent)
		a := k.image(volA)
		k.write(volA, 0, 3*extent)
		tamper(t, a, 0, fill(1, grain))
		testkit.Check(t, verdict(a, block.CondemnBlind, extent, 0))
		testkit.Check(t, a.SetChecksums(false))
		testkit.Check(t, do(a, put(1, 2*extent, fill(1, grain))))
		k.snapshot(volB)
		k.reflink = !refused
		k.trim(volA, 0, 3*extent)
		for off, c := range map[int64]block.Condition{0: block.Corrupt, grain: block.Good, extent: block.Condemned, 2 * extent: block.Unchecked} {
			hasCondition(t, k.image(volB), off, c)
		}
	}
}

func TestPowerCutDuringAHandOver(t *testing.T) {
	t.Parallel()
	for _, hasJournal := range []bool{false, true} {
		k := newKin(t, true, 2*extent)
		k.write(volA, 0, 2*extent)
		if k.snapshot(volB); hasJournal {
			k.write(volA, 3*grain, grain)
		}
		k.cutPower(func() { k.trim(volA, 512, 2*extent-1024) }, func(after *kin, _ bool) {
			after.check(volB)
			after.write(volA, 0, 2*extent)
			after.check(volA, volB)
		})
	}
}
