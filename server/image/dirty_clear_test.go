package image

import (
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/image/internal/index"
)

func TestBitsExpireInAnExtentThatIsAlwaysWritten(t *testing.T) {
	l := newSumsLab(t, extent)
	write := func(seq int, n int64) { testkit.Check(t, do(l.Image, put(seq, n*region, blocksOf("a")))) }
	expire := func(upto block.Sequence, left uint64) {
		t.Helper()
		l.ExpireDirtyBits(upto)
		reports(t, l.Image, left)
	}
	write(1, 0)
	testkit.Check(t, l.Sync())
	write(2, 4)
	expire(1, 0x11)
	write(3, 8)
	expire(2, 0x111) // write 2 is not synced
	testkit.Check(t, l.Sync())
	expire(1, 0x111) // a delayed call
	expire(2, 0x100)

	if n := commitsDuring(l.Image, func() { write(4, 0) }); n != 0 {
		t.Errorf("a write to an expired region cost %d commits", n)
	}
	expire(4, 0x001) // write 4 is not synced
	testkit.Check(t, l.Sync())
	running := index.WriteOf(put(5, 4*region, blocksOf("a")))
	testkit.Check(t, l.handle.Index.Admit(&running))
	expire(5, 0x011)
	l.handle.Index.Finish(&running)
	testkit.Check(t, l.Sync())
	expire(5, 0)

	age(t, l.Image)
	l.crash(0)
	reports(t, l.Image, 0)
}

// Without its behind bit, the outdated checksum would make the block look corrupt after a crash.
func TestExpiredBitStaysUntilItsChecksumsAreDurable(t *testing.T) {
	l := newSumsLab(t, extent)
	slow := index.WriteOf(put(1, extent, blocksOf("a"))) // it keeps checkpoints from clearing stale bits
	testkit.Check(t, l.handle.Index.Admit(&slow))
	testkit.Check(t, do(l.Image, put(2, 0, blocksOf("a"))))
	testkit.Check(t, l.Sync())
	l.ExpireDirtyBits(2)
	for range 3 {
		testkit.Check(t, l.Checkpoint())
	}
	l.handle.Index.Finish(&slow)
	l.crash(0)
	reports(t, l.Image, 1)
}

func TestCloneOfIdenticalReplicasInheritsNoBits(t *testing.T) {
	l := spareLab(t, true)
	testkit.Check(t, l.StartClone(block.Clone{Volume: volB, Size: l.Size(), Generation: 1, ExtentGroups: allGroups(l.Image), Identical: true}))
	testkit.Check(t, l.FinishClone(t.Context(), volB))
	reports(t, getImage(t, l.disk, volB), 0, 0, 0)
	reports(t, l.Image, 1, 1, 0)
}
