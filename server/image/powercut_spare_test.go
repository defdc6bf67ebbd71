package image

import (
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
)

// checkReport checks that the open image reports every region that has changed since the replicas
// were equal. The checks after a crash cannot show this, because they see the spare bits too.
func (w *world) checkReport(id block.VolumeID) {
	m, reported := w.vols[id], map[block.ExtentIndex]uint64{}
	for _, dirty := range w.image(id).Behind() {
		reported[dirty.Extent] = dirty.Regions
	}
	for n, s := range m.sectors {
		at := n * sectorSize
		e := extentAt(at)
		if m.allocated[e.GroupOf()] && s.current() != s.equal && reported[e]>>(at%extent/region)&1 == 0 {
			w.t.Fatalf("sector %d was %d when copies were equal and is %d, but its extent reports %x", n, s.equal, s.current(), reported[e])
		}
	}
}

// expire lets the dirty bits expire as a busy primary does.
func (w *world) expire(id block.VolumeID) {
	w.sync(id)
	m := w.vols[id]
	for _, s := range m.sectors {
		s.flushed, s.equal = s.durable, s.durable
	}
	clear(m.whole)
	w.image(id).ExpireDirtyBits(block.Sequence(m.next))
}

// scatter writes to enough regions below end to make the image mark whole extents until its next
// checkpoint. The regions must lack a dirty bit. No power cut interrupts these writes.
func (w *world) scatter(id block.VolumeID, end int64) {
	cut := w.cut
	defer func() { w.cut = cut }()
	w.cut = func() {}
	for n := range int64(scatterCommits) { // downwards, because the image marks the regions ahead
		w.write(id, block.OpWrite, false, end-(n+1)*region, grain)
	}
}

// TestPowerCutWithSpareBits interrupts each step of setting, using and withdrawing spare bits.
func TestPowerCutWithSpareBits(t *testing.T) {
	for name, checksums := range map[string]bool{"plain": false, "checksums": true} {
		t.Run(name, func(t *testing.T) {
			w := newWorld(t)
			if checksums {
				w.useChecksums(func() bool { return true })
			} else {
				w.config.Mode = Direct
			}
			w.init()
			w.open()
			w.create(volA, 4*extent)
			w.seal(volA, 1)
			w.allocate(volA, 0)
			w.cut = w.checkPowerCuts
			useSpareBits(w)
			w.cut()
		})
	}
}

// useSpareBits uses the first three extents. The fourth takes the scattered writes of each period.
func useSpareBits(w *world) {
	write := func(off int64) {
		w.write(volA, block.OpWrite, false, off, 2*grain)
		w.checkReport(volA)
	}
	periods := int64(0)
	scatter := func() {
		end := 4*extent - periods*scatterCommits*region%extent
		if n := commitsDuring(w.image(volA), func() { w.scatter(volA, end) }); n < scatterCommits {
			w.t.Fatalf("the writes of period %d have taken only %d commits", periods, n)
		}
		periods++
	}
	checkpoint := func() {
		w.checkpoint(volA)
		scatter()
	}
	scatter()
	write(extent - grain) // marks two extents
	checkpoint()
	write(9 * region) // needs no commit
	checkpoint()      // withdraws the bits of extent 1
	write(extent + 9*region)
	w.begin(volA, volB, 1)
	write(20 * region)
	w.finish()
	w.clear(volA, false) // a replica is out
	w.checkReport(volA)
	write(30 * region)
	w.expire(volA)
	write(30 * region)
	checkpoint()
	write(9 * region)
	w.expire(volA)
	w.checkpoint(volA) // withdraws expired bits
	w.seal(volA, 2)
	w.clear(volA, true)
	scatter()
	write(2 * extent)
	testkit.Check(w.t, w.disk.Close())
}
