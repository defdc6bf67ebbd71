package image

import (
	"path"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/image/internal/datafile"
	"github.com/gabion-storage/gabion/server/image/internal/sums"
	"github.com/gabion-storage/gabion/server/vfs"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

func TestHasLostBlocksFindsDamagedFiles(t *testing.T) {
	empty := func(dir vfs.Dir, name string) error { return testkit.Must(dir.Open(name, 0)).Truncate(0) }
	for name, c := range map[string]struct {
		dir    func(*sumsLab) vfs.Dir
		files  string
		damage func(vfs.Dir, string) error
		lost   bool
	}{
		"one copy of each index": {(*sumsLab).chainDir, "[0-9]*.a", empty, false},
		"both copies":            {(*sumsLab).chainDir, "[0-9]*.[ab]", empty, true},
		"truncated logs":         {(*sumsLab).chainDir, "*.log", empty, true},
		"missing logs":           {(*sumsLab).chainDir, "*.log", vfs.Dir.Unlink, true},
		"truncated base":         {(*sumsLab).dir, datafile.FileName, empty, true},
		"checksums of the base":  {(*sumsLab).dir, sums.FileName, empty, false},
	} {
		t.Run(name, func(t *testing.T) {
			l := threeVersions(t)
			testkit.Check(t, l.disk.Close())
			dir := c.dir(l)
			for _, file := range testkit.Must(dir.ReadDir()) {
				if testkit.Must(path.Match(c.files, file.Name)) {
					testkit.Check(t, c.damage(dir, file.Name))
				}
			}
			if lost, err := getImage(t, l.open(), volB).HasLostBlocks(0, extent); lost != c.lost || err != nil {
				t.Errorf("lost: %t, %v", lost, err)
			}
		})
	}
}

func TestHasLostBlocksFindsRecordedDamage(t *testing.T) {
	k := newKin(t, false, 2*extent)
	k.damage()
	testkit.Check(t, k.start(volB, volC)())
	testkit.Check(t, verdict(k.image(volA), block.CondemnBlind, 3*grain, 0)) // the snapshot has its own
	// The volume has the corrupt block 4 too, so only the plain volC reads it.
	for id, marks := range map[block.VolumeID]string{volB: "xxx..xx.", volC: "xxx.xxx."} {
		for n, mark := range marks {
			if lost := testkit.Must(k.image(id).HasLostBlocks(int64(n)*grain, grain)); lost != (mark == 'x') {
				t.Errorf("block %d of %s is lost: %t", n, marks, lost)
			}
		}
		if !testkit.Must(k.image(id).HasLostBlocks(0, 2*extent)) {
			t.Error("an intact extent hides the one before it")
		}
	}
}

func TestHasLostBlocksReadsOnlyWhatARevertRestores(t *testing.T) {
	k := newKin(t, false, 2*extent)
	k.write(volA, 0, 2*extent)
	k.snapshot(volB)
	k.write(volA, 0, grain)
	snapshot := k.image(volB)
	k.read.Store(0)
	if testkit.Must(snapshot.HasLostBlocks(0, 2*extent)) || k.read.Load() != grain {
		t.Errorf("it found damage, or read %d bytes", k.read.Load())
	}
	testkit.Check(t, snapshot.Settle(snapshot.Generation(), nil, []block.GroupIndex{0}))
	_, err := snapshot.HasLostBlocks(0, 2*extent)
	want(t, err, block.ErrCorrupt)
}

func TestRevertReportsTheBadBlocksThatItWrites(t *testing.T) {
	k := newKin(t, false, 2*extent)
	k.write(volA, 0, 2*extent)
	k.snapshot(volB)
	k.write(volA, extent, grain)
	k.snapshot(volC)
	snapshot := k.image(volB)
	k.hook = func(op vfstest.Op) error {
		if op.Kind == "write" && op.Name == datafile.FileName && len(snapshot.Damaged()) > 0 {
			t.Error("the snapshot's repair may begin during the revert")
		}
		if op.Kind == "read" && path.Ext(op.Name) == ".log" {
			return block.ErrIO
		}
		return nil
	}
	testkit.Check(t, k.startRevert(volB)())
	for _, id := range []block.VolumeID{volA, volB} {
		if damaged := getImage(t, k.disk, id).Damaged(); len(damaged) != 1 || damaged[0].Extent != 1 {
			t.Errorf("volume %s reports %v", id, damaged)
		}
	}
}
