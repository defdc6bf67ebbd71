package sim

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// Snapshots are copied and scrubbed by their differences; see server/primary/FAMILIES.md.

// family is a full volume on the first nodes, and its snapshots.
type family struct {
	*sim
	dev       *device
	snapshots []*sim // oldest first
	stored    int64  // bytes of data on each replica
}

// sharedAt is a block that no round rewrites.
const sharedAt = 0

func newFamily(t *testing.T, c setup) *family {
	t.Helper()
	c.size = max(c.size, groupSize)
	s := start(t, 1, c)
	f := &family{sim: s, dev: s.device("n1"), stored: c.size}
	var disks []*disk
	for n := range s.replicas {
		disks = append(disks, s.on(n))
	}
	for group := range block.GroupIndex(c.size / groupSize) {
		s.allocate(f.dev, group, disks...)
	}
	s.fillAll(f.dev)
	s.do(f.dev, flush())
	s.run(70 * time.Second)
	return f
}

// age takes snapshots, and after each rewrites three pages per MiB and trims a block.
func (f *family) age(rounds int) {
	f.t.Helper()
	const page = 2 * blockSize
	for range rounds {
		o := f.clone(fmt.Sprint("snapshot-", len(f.snapshots)), true)
		f.until("the snapshot is taken", func() bool { return !o.pending() })
		f.snapshots = append(f.snapshots, o)
		for range 3 * f.size >> 20 {
			f.do(f.dev, write((1+f.rand.Int64N(f.size/page-1))*page, page))
			f.stored += page
		}
		f.do(f.dev, trim(int64(len(f.snapshots))*page, blockSize), flush())
	}
}

func (f *family) each(do func(*sim)) {
	f.t.Helper()
	do(f.sim)
	for _, o := range slices.Backward(f.snapshots) {
		do(o)
	}
}

// readsAtMost limits what each disk reads during some work.
func (f *family) readsAtMost(limit int64, work func()) {
	f.t.Helper()
	for n := range f.nodes {
		f.on(n).bytesRead = 0
	}
	work()
	for n := range f.nodes {
		read := f.on(n).bytesRead
		if f.t.Logf("node %d read %.2f times the stored bytes", n, float64(read)/float64(f.stored)); read > limit {
			f.t.Errorf("node %d read %d bytes, want at most %d", n, read, limit)
		}
	}
}

// exact compares the files of every replica with the expected content.
func (s *sim) exact() {
	s.t.Helper()
	if err := s.alike(); err != nil {
		s.failf("%s: %v", s.volume().Name, err)
	}
	if err := s.log.Verify(s, s.size); err != nil {
		s.failf("%s: %v", s.volume().Name, err)
	}
}

func (f *family) drainAll(d *disk) {
	f.drain(d)
	f.each(func(o *sim) { o.emptied(d) })
}

func (f *family) dropAll(d *disk) {
	f.each(func(o *sim) {
		o.orderDrop(uint32(f.replicas-1), d, 0)
		o.emptied(d)
	})
}

func (f *family) rebuildAll(d *disk) {
	d.host.server.kill()
	f.leaves(d)
	f.drainAll(d)
}

// startMove orders a move of the volume alone.
func (s *sim) startMove(from, to *disk) {
	s.control.manualUntil = never
	s.setPaused(false)
	s.order(&metapb.Move{FromDisk: from.id.String(), ToDisk: to.id.String(), ExtentGroups: []uint32{0}, Reason: metapb.Move_BALANCE})
}

func (s *sim) migrates(from, to *disk) {
	s.t.Helper()
	s.startMove(from, to)
	s.emptied(from)
	s.run(5 * time.Second)
}

func (s *sim) orderScrub(manual bool) {
	s.must("scrub", &metapb.Command{Kind: &metapb.Command_StartScrub{StartScrub: &metapb.StartScrub{VolumeId: s.id.String(), Manual: manual}}})
}

func (s *sim) scheduledScrub() *metapb.Scrub {
	s.orderScrub(false)
	return s.scrubbed()
}

func TestFamilyCostsItsStoredBytes(t *testing.T) {
	for name, c := range map[string]struct {
		setup
		work func(*family, *disk)
	}{
		"rebuild":                   {setup{replicas: 3, nodes: 4}, (*family).rebuildAll},
		"rebuild without checksums": {setup{replicas: 2, nodes: 3, unchecked: true}, (*family).rebuildAll},
		"drain":                     {setup{replicas: 3, nodes: 4}, (*family).drainAll},
		"drain of the only replica": {setup{replicas: 1, nodes: 2, size: 4 * groupSize}, (*family).drainAll},
		"drop":                      {setup{replicas: 3}, (*family).dropAll},
		"scrub":                     {setup{replicas: 2}, func(f *family, _ *disk) { f.each(func(o *sim) { o.scheduledScrub() }) }},
	} {
		t.Run(name, func(t *testing.T) {
			f := newFamily(t, c.setup)
			f.age(8)
			f.readsAtMost(2*f.stored, func() { c.work(f, f.on(f.replicas-1)) })
			f.each((*sim).exact)
		})
	}
}

func TestMissedSnapshotsCostTheirChanges(t *testing.T) {
	f := newFamily(t, setup{replicas: 3})
	f.age(1)
	f.run(70 * time.Second)
	d := f.on(2)
	d.host.server.kill()
	f.leaves(d)
	f.age(12)
	f.readsAtMost(2*f.stored, func() {
		d.host.server.start()
		f.each(func(o *sim) { o.joins(d) })
	})
	if read := f.on(0).bytesRead + f.on(1).bytesRead; read >= groupSize {
		t.Errorf("the sources read %d bytes, as much as the whole volume", read)
	}
	f.each((*sim).exact)
}

// spoilOwnBlock damages a block that only the snapshots so far have.
func (f *family) spoilOwnBlock(d *disk) {
	f.flip(dataFile, sharedAt, d)
	f.do(f.dev, write(sharedAt, blockSize), flush())
}

func TestDamageOfAnOlderSnapshotIsRepaired(t *testing.T) {
	for name, work := range map[string]func(*family, *disk){
		"drain": (*family).drainAll,
		"drop":  (*family).dropAll,
		"scrub": func(f *family, _ *disk) { f.each(func(o *sim) { o.scheduledScrub() }) },
	} {
		t.Run(name, func(t *testing.T) {
			f := newFamily(t, setup{replicas: 2, nodes: 3})
			f.age(2)
			f.spoilOwnBlock(f.on(0))
			f.age(2)
			work(f, f.on(1))
			f.each((*sim).exact)
		})
	}
}

// A sibling on the target spares no check, unless its move has verified the same disks lately.
func TestOnlyANoteSparesTheCheck(t *testing.T) {
	for name, prepare := range map[string]func(f *family, older *sim) (from *disk){
		"the note is gone": func(f *family, _ *sim) *disk {
			f.on(2).host.server.kill()
			f.on(2).host.server.start()
			f.run(10 * time.Second)
			return f.on(1)
		},
		"other sources": func(f *family, older *sim) *disk {
			older.migrates(f.on(1), f.on(3))
			return f.on(3)
		},
	} {
		t.Run(name, func(t *testing.T) {
			f := newFamily(t, setup{replicas: 2, nodes: 4})
			f.age(2)
			older, newer := f.snapshots[0], f.snapshots[1]
			newer.migrates(f.on(1), f.on(2))
			from := prepare(f, older)
			f.flip(dataFile, sharedAt, f.on(0))
			older.migrates(from, f.on(2))
			older.exact()
		})
	}
}

func TestKnownDamageEndsANote(t *testing.T) {
	f := newFamily(t, setup{nodes: 2})
	f.age(2)
	f.net.overwhelmed = true
	f.migrates(f.on(0), f.on(1))
	f.snapshots[1].migrates(f.on(0), f.on(1))
	f.flip(dataFile, sharedAt, f.on(1))
	f.scrubFinds(0, 1, 0)
	f.snapshots[0].migrates(f.on(0), f.on(1))
	f.snapshots[0].exact()
}

func TestScrubReadsEverythingOnlyAfterAnUnprovenRepair(t *testing.T) {
	for _, proven := range []bool{true, false} {
		f := newFamily(t, setup{replicas: 2})
		f.age(2)
		f.run(70 * time.Second) // clears the dirty bits, so that no resync finds the block
		f.flip(dataFile, sharedAt, f.on(0))
		if !proven {
			f.flip(sumFile, 0, f.on(0))
			f.killed() // empties the checksum cache
		}
		f.scrubFinds(1, 0, 0)
		// The save has reported the bad block, so even a full scrub finds both replicas repaired.
		if r := f.snapshots[0].scheduledScrub(); (r.Checked < groupSize) != proven || r.Partial || r.Repaired+r.Lost+r.Conflicts > 0 {
			t.Errorf("proven is %t, and the scrub ended with {%v}", proven, r)
		}
		f.snapshots[0].exact()
	}
}

// While an adoption is delayed, its reference leaves the target and arrives there again as zeros.
func TestReferenceChangesDuringAnAdoption(t *testing.T) {
	f := newFamily(t, setup{replicas: 2, nodes: 4})
	f.age(2)
	older, newer, target := f.snapshots[0], f.snapshots[1], f.on(2)
	newer.migrates(f.on(1), target)
	f.on(1).host.server.kill()
	target.holdNext(looks)
	older.startMove(f.on(1), target)
	f.until("the adoption is delayed", func() bool { return len(target.held[looks]) > 0 })
	newer.migrates(target, f.on(3))
	target.hold(repairs)
	newer.startMove(f.on(3), target)
	f.until("the reference is arriving", func() bool { return len(target.held[repairs]) > 0 })
	target.release(looks)
	f.run(100 * time.Millisecond)
	target.release(repairs)
	older.emptied(f.on(1))
	older.exact()
}

func TestScrubReadsSharedBlocksThatNoOtherCovers(t *testing.T) {
	for name, prepare := range map[string]func(f *family, older *sim){
		"manual":                   func(_ *family, o *sim) { o.orderScrub(true) },
		"source without checksums": func(f *family, _ *sim) { f.switchChecksums(false) },
		"newer scrub cancelled": func(f *family, _ *sim) {
			newer := f.snapshots[1]
			newer.orderScrub(false)
			f.must("cancel", &metapb.Command{Kind: &metapb.Command_CancelScrub{CancelScrub: &metapb.CancelScrub{VolumeId: newer.id.String(), Id: 1}}})
		},
		"joined by an operator": func(f *family, o *sim) {
			steps := f.transitions["step"]
			o.orderScrub(false)
			f.until("the scrub has begun", func() bool { return f.transitions["step"] > steps })
			o.orderScrub(true)
		},
		"source not scrubbed since": func(_ *family, o *sim) { o.scheduledScrub() },
		"source has lost a block": func(f *family, _ *sim) {
			f.net.overwhelmed = true
			f.flip(dataFile, sharedAt, f.on(0))
			f.scrubFinds(0, 1, 0)
		},
	} {
		t.Run(name, func(t *testing.T) {
			f := newFamily(t, setup{})
			f.age(2)
			prepare(f, f.snapshots[0])
			if r := f.snapshots[0].scheduledScrub(); r.Checked+r.Lost*block.ChecksumBlock != groupSize {
				t.Errorf("the scrub ended with {%v}", r)
			}
		})
	}
}

func TestNewestSnapshotScrubsADeletedSource(t *testing.T) {
	f := newFamily(t, setup{replicas: 2})
	f.age(2)
	f.flip(dataFile, sharedAt, f.on(0))
	f.release(f.dev)
	f.drop()
	f.run(5 * time.Second)
	if r := f.snapshots[1].scheduledScrub(); r.Repaired != 1 {
		t.Errorf("the scrub ended with {%v}", r)
	}
	f.snapshots[0].exact()
}
