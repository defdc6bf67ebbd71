package image

import (
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

// A process without free descriptors postpones a checkpoint, and keeps its disk.
func TestCheckpointWithoutDescriptors(t *testing.T) {
	for _, allowed := range []int{0, 1} { // it fails to create head.sum, or to sync its name
		exhausted := false
		d := openDisk(t, vfstest.Inject(labFS(t), func(op vfstest.Op) error {
			if exhausted && op.Kind == "opendir" {
				if allowed--; allowed < 0 {
					return block.ErrUnavailable
				}
			}
			return nil
		}))
		i := summedImage(t, d, volA, block.ExtentsPerGroup*extent)
		testkit.Check(t, do(i, put(1, 0, blocksOf("a"))))
		exhausted = true
		want(t, i.Checkpoint(), block.ErrNoSpace)
		testkit.Check(t, d.Err())
		exhausted = false
		if age(t, i); len(i.stale()) > 0 {
			t.Errorf("regions stay stale: %v", i.stale())
		}
	}
}

// Snapshots share a damaged block, and the disk has corrupted only one.
func TestSharedDamageCountsOnce(t *testing.T) {
	d := openDisk(t, labFS(t))
	for _, id := range []block.VolumeID{volA, volB} {
		i := summedImage(t, d, id, block.ExtentsPerGroup*extent)
		testkit.Check(t, do(i, put(1, 0, blocksOf("a"))))
		tamper(t, i, 0, blocksOf("x"))
		hasCondition(t, i, 0, block.Corrupt)
	}
	if n := d.Integrity().CorruptBlocks; n != 1 {
		t.Errorf("%d corrupt blocks", n)
	}
}
