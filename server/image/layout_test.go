package image

import (
	"errors"
	"slices"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/image/internal/index"
	"github.com/gabion-storage/gabion/server/image/internal/volume"
	"github.com/gabion-storage/gabion/server/vfs"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

var otherDisk = block.DiskID{UUID: block.UUID{0xdd}}

// layoutOn returns a layout of volA with its first extent groups on a disk and on otherDisk.
func layoutOn(d *Disk, serial uint64, groups int, otherIn bool) *block.Layout {
	l := &block.Layout{
		Volume: volA, Generation: 1, Serial: serial, Size: block.MaxVolumeSize,
		Replicas: []block.LayoutReplica{{Disk: d.ID(), In: true, Admitted: 1}, {Disk: otherDisk, In: otherIn}},
	}
	disks := []block.DiskID{d.ID(), otherDisk}
	for r := range block.GroupIndex(groups) {
		l.ExtentGroups = append(l.ExtentGroups, block.LayoutGroup{Index: r, Disks: disks})
	}
	return l
}

func dirOf(t *testing.T, m *vfstest.Mem, id block.VolumeID) vfs.Dir {
	t.Helper()
	dir, err := m.OpenDir("/disk/volumes/" + id.String())
	testkit.Check(t, err)
	t.Cleanup(func() { _ = dir.Close() })
	return dir
}

// currentSerial returns the serial of volA's record, or 0 if it has no current one.
func currentSerial(t *testing.T, m *vfstest.Mem) uint64 {
	t.Helper()
	e, err := ReadEvidence(dirOf(t, m, volA), block.DiskID{})
	if testkit.Check(t, err); !e.Current {
		return 0
	}
	return e.Layout.Serial
}

func saysWhole(t *testing.T, m *vfstest.Mem, id block.VolumeID) bool {
	t.Helper()
	d, err := volume.ReadDescription(dirOf(t, m.Crash(0), id))
	if errors.Is(err, block.ErrNotFound) {
		return false
	}
	testkit.Check(t, err)
	return d.Whole
}

// A power cut at any step leaves the old or the new record, also after a kill at any step.
func TestLayoutSurvivesPowerCuts(t *testing.T) {
	for killAt := range 16 {
		m := labFS(t)
		var stored, storing uint64
		steps, dead := -1<<30, false
		hook := func(op vfstest.Op) error {
			if op.Kind != "datasync" && op.Kind != "syncdir" { // the most is unsynced just before these
				return nil
			}
			for seed := uint64(0); storing > 0 && seed < 4 && !dead; seed++ {
				if got := currentSerial(t, m.Crash(seed*uint64(killAt+1))); got < stored || got > storing {
					t.Fatalf("kill at step %d: record %d survived while %d replaced %d", killAt, got, storing, stored)
				}
			}
			if steps++; steps == killAt {
				m.Kill()
				dead = true
			}
			return nil
		}
		d := openDisk(t, vfstest.Inject(m, hook))
		i := newImage(t, d, volA, 16*extent)
		steps = -1
		for n, groups := range []int{1, 2, 900, 900} {
			storing = uint64(n + 1)
			if err := i.StoreLayout(layoutOn(d, storing, groups, n < 3)); dead {
				dead, d = false, openDisk(t, vfstest.Inject(m, hook))
				i = getImage(t, d, volA)
			} else if testkit.Check(t, err); currentSerial(t, m.Crash(0)) != storing {
				t.Fatalf("record %d is not durable", storing)
			} else {
				stored = storing
			}
		}
		storing = 0
	}
}

func TestAllocationCostsOneSync(t *testing.T) {
	var syncs, written int64
	d := openDisk(t, vfstest.Inject(labFS(t), func(op vfstest.Op) error {
		switch op.Kind {
		case "sync", "datasync", "syncdir":
			syncs++
		case "write":
			written += op.Length
		}
		return nil
	}))
	i := newImage(t, d, volA, 32*extent)
	before := layoutOn(d, 1, 65536, true)
	before.ExtentGroups = slices.Delete(before.ExtentGroups, 30000, 30001)
	testkit.Check(t, i.StoreLayout(before))
	syncs, written = 0, 0
	testkit.Check(t, i.StoreLayout(layoutOn(d, 2, 65536, true)))
	if syncs != 1 || written != 2*index.PageSize {
		t.Errorf("%d syncs and %d bytes", syncs, written)
	}
}

func TestLayoutOnAFullDisk(t *testing.T) {
	m := labFS(t)
	d := openDisk(t, m)
	i := newImage(t, d, volA, 32*extent)
	testkit.Check(t, i.StoreLayout(layoutOn(d, 1, 1, true)))
	m.SetCapacity(1)
	testkit.Check(t, i.StoreLayout(layoutOn(d, 2, 1, false)))
	if got := currentSerial(t, m.Crash(0)); got != 2 || !saysWhole(t, m, volA) {
		t.Errorf("after a mark-out: record %d", got)
	}
	want(t, i.StoreLayout(layoutOn(d, 3, 2000, false)), block.ErrNoSpace)
	if got := currentSerial(t, m.Crash(0)); got != 0 || saysWhole(t, m, volA) || d.Err() != nil {
		t.Errorf("after a record that does not fit: record %d, disk: %v", got, d.Err())
	}
	m.SetCapacity(1 << 30)
	testkit.Check(t, i.StoreLayout(layoutOn(d, 3, 2000, false)))
	if got := currentSerial(t, m.Crash(0)); got != 3 {
		t.Errorf("with room again: record %d", got)
	}
}

func TestDamageDoesNotUndoAMarkOut(t *testing.T) {
	for page := range int64(2) {
		m := labFS(t)
		d := openDisk(t, m)
		i := newImage(t, d, volA, 16*extent)
		testkit.Check(t, i.StoreLayout(layoutOn(d, 1, 1, true)))
		testkit.Check(t, i.StoreLayout(layoutOn(d, 2, 1, false)))
		f, err := dirOf(t, m, volA).Open(volume.LayoutFile, 0)
		testkit.Check(t, err)
		_, err = f.WriteAt([]byte{0xff}, page*index.PageSize+50)
		testkit.Check(t, errors.Join(err, f.Close()))
		if got := currentSerial(t, m); got != 2 {
			t.Errorf("damage to copy %d leaves record %d", page, got)
		}
	}
}

func TestWholeImagesAndClones(t *testing.T) {
	m := labFS(t)
	d := openDisk(t, m)
	i := newImage(t, d, volA, 32*extent)
	spread, out := layoutOn(d, 2, 2, true), layoutOn(d, 4, 1, true)
	spread.ExtentGroups[1].Disks, out.Replicas[0].In = []block.DiskID{otherDisk}, false
	for n, c := range []struct {
		name   string
		layout *block.Layout
		whole  bool
	}{
		{"all groups", layoutOn(d, 1, 1, true), true},
		{"a group elsewhere", spread, false},
		{"a lost group", layoutOn(d, 3, 2, true), false},
		{"marked out", out, false},
		{"in again", layoutOn(d, 5, 1, false), true},
	} {
		testkit.Check(t, i.StoreLayout(c.layout))
		testkit.Check(t, i.SetDescription(Description{ID: volA, Name: c.name, Whole: !c.whole}))
		clone := block.Clone{
			Volume: block.VolumeID{UUID: block.UUID{1, byte(n)}}, Name: "s", Size: i.Size(), Generation: 7,
			ExtentGroups: []block.GroupIndex{0}, Snapshot: true, Description: "opaque",
		}
		testkit.Check(t, i.StartClone(clone))
		testkit.Check(t, i.FinishClone(t.Context(), clone.Volume))
		if saysWhole(t, m, volA) != c.whole || saysWhole(t, m, clone.Volume) != c.whole {
			t.Errorf("%s: the volume or its snapshot does not say whole: %t", c.name, c.whole)
		}
		e, err := ReadEvidence(dirOf(t, m.Crash(0), clone.Volume), d.ID())
		testkit.Check(t, err)
		if !e.Current || e.Layout.Generation != 7 || e.Layout.LayoutLabel != (block.LayoutLabel{Name: "s", Snapshot: true, Description: "opaque"}) {
			t.Errorf("%s: the snapshot has %+v", c.name, e.Layout)
		}
	}
}

func TestLayoutWithoutFileDescriptors(t *testing.T) {
	m, exhausted := labFS(t), false
	d := openDisk(t, vfstest.Inject(m, func(op vfstest.Op) error {
		if exhausted && (op.Kind == "open" || op.Kind == "opendir") {
			return block.ErrUnavailable
		}
		return nil
	}))
	i := newImage(t, d, volA, 16*extent)
	testkit.Check(t, i.StoreLayout(layoutOn(d, 1, 1, true)))
	exhausted = true
	want(t, i.StoreLayout(layoutOn(d, 2, 1, false)), block.ErrNoSpace)
	if got := currentSerial(t, m.Crash(0)); got != 0 {
		t.Errorf("record %d is still current", got)
	}
	exhausted = false
	testkit.Check(t, i.StoreLayout(layoutOn(d, 2, 1, false)))
	if got := currentSerial(t, m.Crash(0)); got != 2 {
		t.Errorf("after the retry: record %d", got)
	}
}
