package image

import (
	"errors"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/image/internal/index"
	"github.com/gabion-storage/gabion/server/vfs"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

// restoreDir stops the disk as it is, and copies one directory of a backup over it.
func (l *sumsLab) restoreDir(backup *vfstest.Mem, path string) {
	l.mem = l.mem.Backup()
	from, to := testkit.Must(backup.OpenDir("/disk/"+path)), testkit.Must(l.mem.OpenDir("/disk/"+path))
	for _, f := range testkit.Must(from.ReadDir()) {
		testkit.Check(l.t, vfs.Replace(to, f.Name, testkit.Must(vfs.ReadFile(from, f.Name, 1<<30))))
	}
}

// rescued returns the first four blocks of an image, as the offline reader sees them.
func (l *sumsLab) rescued(id block.VolumeID) (data []byte, doubt string) {
	d := testkit.Must(OpenOffline(l.mem.Backup(), "/disk"))
	defer d.Close()
	i := testkit.Must(d.Image(id))
	defer i.Close()
	data = make([]byte, 4*grain)
	i.ReadBlocks(data, 0, make([]block.Inspected, 4))
	return data, i.Doubt
}

func TestPartialRestoreIsDetected(t *testing.T) {
	t.Parallel()
	chainDir, baseDir := "snapshots/"+index.ChainID{Source: volA, N: 1}.String(), "volumes/"+volA.String()
	write := func(i *Image) error { return do(i, put(1, 2*grain, blocksOf("z"))) }
	stamped := func(i *Image) error { return errors.Join(write(i), i.StoreStamp(1)) }
	for name, c := range map[string]struct {
		change   func(*sumsLab) error
		restored string
		harmless bool
	}{
		"chain before a stamp":  {func(l *sumsLab) error { return stamped(l.Image) }, chainDir, false},
		"chain before a close":  {func(l *sumsLab) error { return errors.Join(write(l.Image), l.disk.Close()) }, chainDir, false},
		"chain before a repair": {func(l *sumsLab) error { return stamped(getImage(l.t, l.disk, volB)) }, chainDir, false},
		"base before a snapshot": {func(l *sumsLab) error {
			return errors.Join(write(l.Image), takeLogged(l.t, l.Image, volD).disk.Close())
		}, baseDir, false},
		"base before a write": {func(l *sumsLab) error { return stamped(l.Image) }, baseDir, true},
	} {
		t.Run(name, func(t *testing.T) {
			l := threeVersions(t)
			testkit.Check(t, l.Seal(2, 1))
			backup := l.mem.Backup()
			testkit.Check(t, c.change(l))
			l.restoreDir(backup, c.restored)
			for range 2 { // the verdict lasts
				_, doubt := l.rescued(volB)
				l.crash(1)
				if _, err := l.disk.Image(volB); errors.Is(err, block.ErrCorrupt) == c.harmless || (doubt == "") != c.harmless {
					t.Fatalf("the open returns %v, and the doubt is %q", err, doubt)
				}
			}
			l.mem = backup // of the whole disk
			hasBlocks(t, openVerifying(t, l.open(), volB), "aaaa")
		})
	}
}

func TestDamagedHeaderSlotIsNoRollback(t *testing.T) {
	l := threeVersions(t)
	testkit.Must(l.indexFile(t).WriteAt(fill(0xff, index.PageSize), l.handle.Headers.Current().Offset()))
	testkit.Check(t, l.indexFile(t).Sync())
	for range 2 {
		l.crash(1)
		hasBlocks(t, openVerifying(t, l.disk, volB), "aaaa")
	}
}
