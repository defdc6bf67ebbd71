package primary

import (
	"slices"
	"testing"

	"github.com/gabion-storage/gabion/server/block"
)

func TestDisksAreBusyWhileClientsUseThem(t *testing.T) {
	r := newRig(t, nil)
	c := r.open("/1/1")
	eventually(t, "writes make the disk busy", func() bool {
		for range busyRequests {
			c.must(c.write(0, block4k(1)))
		}
		return slices.Equal(r.m.BusyDisks(), []block.DiskID{r.disk.disk})
	})
	eventually(t, "the disk is idle again", func() bool { return len(r.m.BusyDisks()) == 0 })
}

func TestRebuildDoesNotWaitForOtherMigrations(t *testing.T) {
	r := newRig(t, nil)
	to, lost := r.addFar(1, 2*rigSize)[0].disk, block.DiskID{UUID: id(0xfe)}
	for range maxMigrations {
		r.m.migrations <- struct{}{}
	}
	r.disk.set(func() { r.disk.born = map[block.RunIndex]bool{0: true} })
	r.meta.edit(func(m *Map) {
		m.Volume.Replicas, m.Runs = 2, []Run{{Disks: []block.DiskID{r.disk.disk, lost}}}
		m.Members = []Membership{{Disk: r.disk.disk, In: true}, {Disk: lost, Leaving: true}}
		r.meta.place = func(block.RunIndex) []block.DiskID { return []block.DiskID{to} }
	})
	r.open("/1/1")
	eventually(t, "the replica is rebuilt", func() bool {
		return r.read(func(m *Map) bool { return slices.Contains(m.Runs[0].Disks, to) })
	})
}
