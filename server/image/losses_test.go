package image

import (
	"errors"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/image/internal/datafile"
	"github.com/gabion-storage/gabion/server/image/internal/index"
)

func hasDamagedChains(t *testing.T, d *Disk, count int) {
	t.Helper()
	if found := d.DamagedChains(); len(found) != count {
		t.Fatalf("damaged chains: %v, want %d", found, count)
	}
}

func TestCorruptSourceStaysForItsSnapshots(t *testing.T) {
	l := threeVersions(t)
	testkit.Check(t, errors.Join(l.disk.Close(), l.dir().Unlink(index.FileName)))
	d := l.open()
	deleteImage(t, d, volA)
	newImage(t, d, volA, extent)
	testkit.Check(t, d.Tidy(t.Context()))
	hasDamagedChains(t, d, 1)
	data, _ := l.rescued(volB)
	isAll(t, data, 'a')
	deleteImage(t, d, volB)
	deleteImage(t, d, volC)
	if left := testkit.Must(d.device.Volumes.ReadDir()); len(left) != 1 {
		t.Fatalf("the disk has %v", left)
	}
}

func TestLostExtentsOfABaseAreMarkedInItsSnapshots(t *testing.T) {
	for _, file := range []string{index.FileName, datafile.FileName} {
		l := threeVersions(t)
		testkit.Check(t, errors.Join(l.disk.Close(), testkit.Must(l.dir().Open(file, 0)).Truncate(headerSize)))
		d := l.open()
		if file == index.FileName { // only the primary knows that these extents existed
			testkit.Check(t, getImage(t, d, volA).Restore(1, []block.GroupIndex{0}))
		}
		for _, id := range []block.VolumeID{volB, volC} {
			hasDamagedChains(t, d, 1)
			i := getImage(t, d, id)
			testkit.Check(t, errors.Join(i.Seal(2, 1), i.MarkDamaged()))
			if dirty := i.Behind(); len(dirty) == 0 || dirty[0].Extent != 0 || dirty[0].Regions != index.Everywhere {
				t.Fatalf("%s: the snapshot is behind in %v", file, dirty)
			}
		}
		hasDamagedChains(t, d, 0)
	}
}
