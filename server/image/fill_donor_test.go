package image

import (
	"errors"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/image/internal/datafile"
)

func TestClonesOfAGoldenSnapshotStayThin(t *testing.T) {
	for name, prepare := range map[string]func(*kin){
		"in the base":       func(*kin) {},
		"in a retired base": func(k *kin) { testkit.Check(k.t, k.disk.Quarantine(volA, "deleted")) },
		"in a log":          func(k *kin) { k.write(volA, 0, block.MaxFill) },
		"without a base": func(k *kin) {
			k.mem = labFS(k.t)
			k.open()
			_, err := k.disk.CreateSnapshotImage(Description{ID: volB, Name: "golden", Size: block.MaxFill}, volA, nil)
			testkit.Check(k.t, err)
			testkit.Check(k.t, k.image(volB).Allocate(1, []block.GroupIndex{0}))
			_, err = k.image(volB).Fill(fillOf(0, k.content[volB]), nil)
			testkit.Check(k.t, errors.Join(err, k.image(volB).Sync()))
		},
	} {
		t.Run(name, func(t *testing.T) {
			k := newKin(t, true, block.MaxFill)
			k.write(volA, 0, block.MaxFill)
			k.snapshot(volB)
			prepare(k)
			k.read.Store(0)
			k.written.Store(0)
			if testkit.Check(t, k.start(volB, volC)()); k.read.Load() > 0 {
				t.Errorf("a new clone has read %d bytes", k.read.Load())
			}
			k.content[volD] = k.content[volB]
			_, err := summedImage(t, k.disk, volD, block.MaxFill).Fill(fillOf(0, k.content[volD]), []block.VolumeID{volB})
			if testkit.Check(t, err); k.written.Load() > 0 {
				t.Errorf("a new and a moved clone have written %d bytes", k.written.Load())
			}
			testkit.Check(t, errors.Join(k.disk.Quarantine(volB, "deleted"), k.disk.Purge(volB)))
			k.check(volC, volD)
		})
	}
}

func TestBaseLearnsThatItsSnapshotWasShared(t *testing.T) {
	k := newKin(t, true, extent)
	k.write(volA, 0, extent)
	k.snapshot(volB)
	testkit.Check(t, k.start(volB, volC)())
	testkit.Must(summedImage(t, k.disk, volD, extent).Fill(fillOf(0, k.content[volB]), []block.VolumeID{volB}))
	if n := k.image(volA).handle.Entry.Reflinks.Load(); n != 2 {
		t.Errorf("the base counts %d events for a clone and a fill", n)
	}
}

func TestFillOfABaseSkipsItsSnapshots(t *testing.T) {
	k, snapshots := newKin(t, true, extent), []block.VolumeID{volB, volC, volD, volE}
	for _, id := range snapshots {
		k.snapshot(id)
	}
	opens := k.count("open", datafile.FileName)
	if testkit.Must(k.image(volA).Fill(fillOf(0, fill(1, grain)), snapshots)); opens.Load() > 1 {
		t.Errorf("%d opens", opens.Load())
	}
}
