package sim

import (
	"errors"
	"fmt"
	"io"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/primary/core"
	"github.com/gabion-storage/gabion/server/vfs"
)

// Silent damage to a replica's files, the scrubs that find it, and the check for false reports.

const (
	dataFile     = "head.img"
	sumFile      = "head.sum"
	minorityFile = "minority.img"
	sumPage      = 4096 // bytes; here an extent has one page, and uses only its first sector
)

// harm records what can explain a report of damage on a disk.
type harm struct {
	data, sums bool // the file was changed behind the server's back
	misread    bool // a read has failed
}

// onFile calls f with a file of the volume's replica on a disk, bypassing the server and the armed
// faults.
func (s *sim) onFile(d *disk, name string, f func(vfs.File) error) error {
	dir, err := d.mem.OpenDir(diskPath + "/volumes/" + s.id.String())
	if err != nil {
		return err
	}
	defer dir.Close()
	file, err := dir.Open(name, 0)
	if err != nil {
		return err
	}
	defer file.Close()
	return f(file)
}

// damage changes a file durably.
func (s *sim) damage(d *disk, name string, change func(vfs.File) error) error {
	return s.onFile(d, name, func(f vfs.File) error {
		d.harm.data, d.harm.sums = d.harm.data || name == dataFile, d.harm.sums || name == sumFile
		return errors.Join(change(f), f.Sync())
	})
}

// blockOf returns a block of a file. It is zeros if it does not exist.
func (s *sim) blockOf(d *disk, name string, off int64) []byte {
	p := make([]byte, blockSize)
	err := s.onFile(d, name, func(f vfs.File) error {
		_, err := f.ReadAt(p, off)
		return err
	})
	if err != nil && !errors.Is(err, io.EOF) && !errors.Is(err, block.ErrNotFound) {
		s.failf("read %s of disk %d: %v", name, d.n, err)
	}
	return p
}

// flipped returns the change that inverts a random bit of a range.
func (s *sim) flipped(off, length int64) func(vfs.File) error {
	return func(f vfs.File) error {
		p, at := make([]byte, 1), off+s.rand.Int64N(length)
		if _, err := f.ReadAt(p, at); err != nil {
			return err
		}
		p[0] ^= 1 << s.rand.IntN(8)
		return overwritten(at, p)(f)
	}
}

func overwritten(off int64, p []byte) func(vfs.File) error {
	return func(f vfs.File) error {
		_, err := f.WriteAt(p, off)
		return err
	}
}

// judgeEvent fails the run if an event reports damage that nothing explains.
func (n *network) judgeEvent(e core.Event) {
	var all harm
	for _, s := range n.servers {
		for _, d := range s.host.disks {
			if e.Disk.IsZero() || e.Disk == d.id {
				all = harm{all.data || d.harm.data, all.sums || d.harm.sums, all.misread || d.harm.misread}
			}
		}
	}
	explained := true
	switch e.Type {
	case "BlocksRepaired":
		explained = all.data || all.misread
	case "ChecksumsRebuilt":
		explained = all.sums
	case "BlocksLost":
		explained = all.misread || all.data && n.overwhelmed
	case "BlocksOutvoted", "ReplicasDisagree":
		explained = all.data && n.overwhelmed
	}
	if !explained {
		n.failf("false report %s: %s", e.Type, e.Message)
	}
}

// judgeIntegrity fails the run if the disk has counted damage that nothing explains.
func (d *disk) judgeIntegrity(corrupt, damaged uint64) {
	if corrupt > 0 && !d.harm.data || damaged > 0 && !d.harm.sums {
		d.host.failf("false report: disk %d counts %d corrupt blocks and %d damaged pages", d.n, corrupt, damaged)
	}
}

func (s *sim) hasChecksums() bool { return s.volume().GetPolicy().WantsChecksums() }

func (s *sim) scrubbing() *metapb.Scrub { return s.volume().GetIntegrity().GetRunning() }

// startScrub orders a scrub, unless one is running.
func (s *sim) startScrub() {
	s.t.Helper()
	s.must("scrub", &metapb.Command{Kind: &metapb.Command_StartScrub{StartScrub: &metapb.StartScrub{VolumeId: s.id.String()}}})
}

// scrubbed waits until no scrub is running, and returns the last one that finished.
func (s *sim) scrubbed() *metapb.Scrub {
	s.t.Helper()
	s.until("the end of the scrub", func() bool { return s.scrubbing() == nil })
	return s.volume().GetIntegrity().GetLast()
}

// scrub runs a new scrub to its end.
func (s *sim) scrub() *metapb.Scrub {
	s.t.Helper()
	s.scrubbed()
	s.startScrub()
	return s.scrubbed()
}

// scrubFinds runs a scrub that must compare all replicas, and have these counts.
func (s *sim) scrubFinds(repaired, lost, conflicts int64) {
	s.t.Helper()
	if r := s.scrub(); r.Partial || r.Repaired != repaired || r.Lost != lost || r.Conflicts != conflicts {
		s.failf("the scrub ended with {%v}; want %d blocks repaired, %d lost and %d in conflict", r, repaired, lost, conflicts)
	}
}

// scrubAway removes the damage of a random run, if it has any, and compares the replicas' files.
func (s *sim) scrubAway() {
	s.t.Helper()
	if !s.rots {
		return
	}
	s.until("all members are in", s.whole)
	// A scheduled scrub of a snapshot would leave its shared blocks to the scrubs of its relatives.
	s.scrubbed()
	s.must("scrub", &metapb.Command{Kind: &metapb.Command_StartScrub{StartScrub: &metapb.StartScrub{VolumeId: s.id.String(), Manual: true}}})
	if err := s.alikeAfter(s.scrubbed()); err != nil {
		s.failf("after a scrub: %v", err)
	}
}

func (s *sim) alikeAfter(r *metapb.Scrub) error {
	if r.Partial || r.FoundDamage() {
		return fmt.Errorf("it ended with {%v}", r)
	}
	return s.alike()
}

// switchChecksums turns checksums on or off, and does not wait.
func (s *sim) switchChecksums(on bool) {
	s.t.Helper()
	s.tracef("operator: checksums: %t", on)
	if err := s.trySet(&metapb.Policy{Checksums: &on}); err != nil && !errors.Is(err, block.ErrPrecondition) {
		s.failf("switch checksums: %v", err)
	}
}

// The faults of random runs.

// toggleChecksums switches the mode. Damaged data needs its checksums, so they stay on then.
func (f *faults) toggleChecksums() {
	if !f.rots {
		f.switchChecksums(!f.hasChecksums())
	}
}

// orderScrub starts a scrub, which may be cancelled or meet another fault.
func (f *faults) orderScrub() {
	if !f.hasChecksums() {
		return
	}
	f.startScrub()
	cancel := &metapb.CancelScrub{VolumeId: f.id.String(), Id: f.scrubbing().GetId()}
	switch soon := f.between(0, 300*time.Millisecond); {
	case f.chance(25):
		f.after(soon, func() { f.must("cancel", &metapb.Command{Kind: &metapb.Command_CancelScrub{CancelScrub: cancel}}) })
	case f.chance(50) && f.now+soon < f.until:
		f.after(soon, oneOf(f.rand, f.grantAgain, oneOf(f.rand, f.kinds...)))
	}
}

// target returns a block that is mostly in use, and the victim's disk that holds it, or nil.
func (f *faults) target() (*disk, int64) {
	off := oneOf(f.rand, f.hot...) + blockSize*oneOf[int64](f.rand, 0, 0, 1, 2)
	// A scrub skips the ranges of a preallocated image that were never written.
	if f.chance(10) && f.volume().GetPolicy().Preallocate == nil {
		off = f.rand.Int64N(f.size/blockSize) * blockSize
	}
	return f.victimAt(off), off
}

func (f *faults) victimAt(off int64) *disk {
	victim := f.weak()
	for _, d := range f.holders(geometry.ExtentGroup(off)) {
		if d.host.server == victim && off < f.volume().Size {
			return d
		}
	}
	return nil
}

// corruptData damages a block of the victim. It has no effect if the disk is full.
func (f *faults) corruptData() {
	d, off := f.target()
	if d == nil {
		return
	}
	apply := func(how string, change func(vfs.File) error) {
		if f.now < f.until && f.victimAt(off) == d {
			f.tracef("disk %d: the block at %d is %s: %s", d.n, off, how, outcome(f.damage(d, dataFile, change)))
		}
	}
	switch f.rand.IntN(4) {
	case 0:
		apply("flipped", f.flipped(off, blockSize))
	case 1:
		apply("misplaced", overwritten(off, f.blockOf(d, dataFile, oneOf(f.rand, f.hot...))))
	case 2:
		old := f.blockOf(d, dataFile, off)
		f.after(f.between(0, time.Second), func() { apply("reverted", overwritten(off, old)) })
	default:
		apply("punched", func(file vfs.File) error { return file.PunchHole(off, blockSize) })
	}
}

// corruptSums damages the victim's checksum file.
func (f *faults) corruptSums() {
	d, off := f.target()
	if d == nil {
		return
	}
	at, how := int64(geometry.Extent(off))*sumPage, f.rand.IntN(3)
	err := f.damage(d, sumFile, []func(vfs.File) error{
		f.flipped(at, grain), overwritten(at, make([]byte, sumPage)), func(file vfs.File) error { return file.Truncate(at + f.rand.Int64N(2)*grain) },
	}[how])
	f.tracef("disk %d: the checksums at %d are damaged, kind %d: %s", d.n, off, how, outcome(err))
}
