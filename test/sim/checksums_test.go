package sim

import (
	"bytes"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/image"
	"github.com/gabion-storage/gabion/server/primary/core"
	"github.com/gabion-storage/gabion/server/vfs"
)

const (
	filledSize = 16 * blockSize // the data of a filled volume
	victimAt   = 5 * blockSize  // the block that most scenarios damage
)

// filled returns a volume on the first nodes, with data whose checksums are durable.
func filled(t *testing.T, seed uint64, c setup) (*sim, *device) {
	t.Helper()
	s := start(t, seed, c)
	dev := s.device("n1")
	var disks []*disk
	for n := range s.replicas {
		disks = append(disks, s.on(n))
	}
	s.allocate(dev, 0, disks...)
	s.do(dev, write(0, filledSize))
	s.do(dev, flush())
	s.run(40 * time.Second)
	return s, dev
}

// flip inverts a random bit in one sector of a file, on each disk.
func (s *sim) flip(name string, off int64, disks ...*disk) {
	s.t.Helper()
	for _, d := range disks {
		if err := s.damage(d, name, s.flipped(off, grain)); err != nil {
			s.failf("damage %s of disk %d: %v", name, d.n, err)
		}
	}
}

func (s *sim) hasReported(event string) bool {
	return slices.ContainsFunc(s.reports, func(e core.Event) bool { return e.Type == event })
}

func (s *sim) awaitsReport(event string) {
	s.t.Helper()
	s.until("the event "+event, func() bool { return s.hasReported(event) })
}

// fails expects an I/O error for a request.
func (s *sim) fails(d *device, k *call) {
	s.t.Helper()
	d.submit(k)
	s.until(k.String()+" is answered", func() bool { return k.done })
	if !errors.Is(k.err, block.ErrIO) && !errors.Is(k.err, block.ErrCorrupt) {
		s.failf("%s: %v, want an I/O error", k, k.err)
	}
}

// lacksOnlyTheVictim expects that block to be lost, and the others to be readable.
func (s *sim) lacksOnlyTheVictim(d *device) {
	s.t.Helper()
	s.fails(d, read(victimAt, blockSize))
	s.fails(d, read(0, filledSize))
	s.do(d, read(0, victimAt), read(victimAt+blockSize, filledSize))
}

// evacuate drains disks, and waits until the volume has left them.
func (s *sim) evacuate(disks ...*disk) {
	s.t.Helper()
	s.setPaused(false)
	s.mark(metapb.MarkDisks_DRAINED, disks...)
	s.until("the disks are drained", func() bool {
		return !slices.ContainsFunc(disks, func(d *disk) bool { return s.hasGroups(d.id.String()) })
	})
}

// afterBlackout cuts all power, and returns a device that is served.
func (s *sim) afterBlackout(d *device) *device {
	s.t.Helper()
	s.blackout()
	d.connect()
	if s.back(d); d.broken != nil {
		return s.afresh(d)
	}
	return d
}

// A corrupt block of the primary reaches neither a client nor the targets of a drain.
func TestCorruptionDoesNotSpread(t *testing.T) {
	for _, readFirst := range []bool{true, false} {
		t.Run(fmt.Sprint("read=", readFirst), func(t *testing.T) {
			s, dev := filled(t, 1, setup{replicas: 3, nodes: 5})
			s.flip(dataFile, victimAt, s.on(0))
			if readFirst {
				s.do(dev, read(victimAt, blockSize))
				s.awaitsReport("BlocksRepaired")
			}
			s.evacuate(s.on(1), s.on(2))
			s.same()
			s.unbroken(dev, 1)
		})
	}
}

// A write to part of a corrupt block takes the rest from another replica.
func TestWriteIntoACorruptBlock(t *testing.T) {
	for n := range 2 {
		s, dev := filled(t, 1, setup{replicas: 2})
		s.flip(dataFile, victimAt, s.on(n))
		s.do(dev, write(victimAt+grain, grain))
		s.same()
		s.scrubFinds(0, 0, 0)
	}
}

// A lost block fails only its own reads, also after a crash, until it is overwritten whole.
func TestLostBlock(t *testing.T) {
	eachSeed(t, 3, func(t *testing.T, seed uint64) {
		s, dev := filled(t, seed, setup{replicas: 1 + int(seed%3)})
		s.net.overwhelmed = true
		s.do(dev, write(victimAt, blockSize).withFUA()) // so a crash would put its checksum in doubt
		s.flip(dataFile, victimAt, s.holders(0)...)
		s.lacksOnlyTheVictim(dev)
		s.awaitsReport("BlocksLost")

		dev = s.afterBlackout(dev)
		s.lacksOnlyTheVictim(dev)
		s.fails(dev, write(victimAt, grain))
		s.until("all members are in", s.whole)
		s.scrubFinds(0, 1, 0)

		s.do(dev, write(victimAt, blockSize))
		dev = s.afterBlackoutOfFlushed(dev)
		s.verify(dev)
		s.same()
		s.scrubFinds(0, 0, 0)
	})
}

func (s *sim) afterBlackoutOfFlushed(d *device) *device {
	s.t.Helper()
	s.do(d, flush())
	return s.afterBlackout(d)
}

// A drain completes in spite of a lost block, which stays lost.
func TestDrainOfALostBlock(t *testing.T) {
	for replicas := 1; replicas <= 2; replicas++ {
		s, dev := filled(t, 1, setup{replicas: replicas, nodes: 2 * replicas})
		s.net.overwhelmed = true
		s.flip(dataFile, victimAt, s.holders(0)...)
		s.evacuate(s.holders(0)...)
		s.lacksOnlyTheVictim(dev)
		s.awaitsReport("BlocksLost")
		s.scrubFinds(0, 1, 0)
	}
}

// A resync completes in spite of a lost block, and does not bring back the target's old content.
func TestResyncOfALostBlock(t *testing.T) {
	s, dev := filled(t, 1, setup{replicas: 2})
	s.net.overwhelmed = true
	late := s.on(1)
	late.host.server.kill()
	s.do(dev, write(0, filledSize).withFUA())
	s.flip(dataFile, victimAt, s.on(0))
	late.host.server.start()
	s.joins(late)
	s.lacksOnlyTheVictim(dev)
	s.scrubFinds(0, 1, 0)
}

// Damage to the checksums of an only replica costs no data.
func TestDestroyedChecksumsOfAnOnlyReplica(t *testing.T) {
	s, dev := filled(t, 1, setup{})
	s.flip(sumFile, 0, s.on(0))
	s.killed()
	s.verify(dev)
	s.unbroken(dev, 1)
	s.awaitsReport("ChecksumsRebuilt")

	s.net.overwhelmed = true // the new checksums protect the data again
	s.flip(dataFile, victimAt, s.on(0))
	s.lacksOnlyTheVictim(dev)
}

// A crash hides damage to a block that was just written, so the replica that did not crash wins.
func TestReplicaThatDidNotCrashWins(t *testing.T) {
	for n := range 2 {
		s, dev := filled(t, 1, setup{replicas: 2})
		old := s.blockOf(s.on(n), dataFile, victimAt)
		s.do(dev, write(victimAt, 2*blockSize).withFUA())
		s.flip(dataFile, victimAt+blockSize, s.on(n))
		if err := s.damage(s.on(n), dataFile, overwritten(victimAt, old)); err != nil { // it matches the stored checksum
			t.Fatal(err)
		}
		s.net.servers[n].kill()
		s.net.servers[n].start()
		s.verify(dev)
		s.same()
		s.unbroken(dev, 1)
	}
}

// When all replicas crash, flushed data is readable although its checksums were not durable.
func TestAllReplicasCrashWithOutdatedChecksums(t *testing.T) {
	eachSeed(t, 3, func(t *testing.T, seed uint64) {
		s, dev := filled(t, seed, setup{replicas: 1 + int(seed%3)})
		s.do(dev, write(grain, 4*blockSize), write(geometry.ExtentSize, blockSize), trim(8*blockSize, blockSize))
		s.do(dev, flush())
		s.do(dev, write(10*blockSize, 4*blockSize))
		dev = s.afterBlackout(dev)
		s.same() // long enough for the dirty bits to be cleared
		s.verify(dev)
		s.scrubFinds(0, 0, 0)
	})
}

// rotBesideWrites damages an old block of an only replica, and writes enough around it to mark its
// whole extent.
func rotBesideWrites(t *testing.T) (*sim, *device) {
	s, dev := filled(t, 1, setup{})
	s.net.overwhelmed = true
	s.flip(dataFile, victimAt, s.on(0))
	for n := range int64(20) {
		s.do(dev, write(filledSize+2*n*blockSize, blockSize))
	}
	s.do(dev, flush())
	return s, dev
}

func TestAKillHidesNoDamageOfAnOnlyReplica(t *testing.T) {
	s, dev := rotBesideWrites(t)
	s.killed()
	s.lacksOnlyTheVictim(dev)
	s.awaitsReport("BlocksLost")
	if s.hasReported("BlocksUnverified") {
		s.failf("no write was in flight, but: %v", s.reports)
	}
}

func TestAPowerCutReportsWhatNothingSettles(t *testing.T) {
	s, dev := rotBesideWrites(t)
	s.afterBlackoutOfFlushed(dev)
	s.awaitsReport("BlocksUnverified")
	i := slices.IndexFunc(s.reports, func(e core.Event) bool { return e.Type == "BlocksUnverified" })
	if !strings.Contains(s.reports[i].Message, fmt.Sprint("offset ", victimAt)) {
		s.failf("the report misses the damage: %v", s.reports[i])
	}
}

// turnOnChecksums switches them on, and fails if that marks out a replica.
func (s *sim) turnOnChecksums() {
	s.t.Helper()
	s.switchChecksums(true)
	s.run(5 * time.Second)
	s.nobodyLeft()
}

func (s *sim) nobodyLeft() {
	s.t.Helper()
	if s.hasReported("MemberLeft") || s.hasReported("ReplicaUnreachable") {
		s.failf("a replica went out of service: %v", s.reports)
	}
}

// Existing data gains checksums from the majority, and the minority is saved.
func TestMajorityGainsChecksums(t *testing.T) {
	s, dev := filled(t, 1, setup{replicas: 3, unchecked: true})
	s.net.overwhelmed = true
	s.flip(dataFile, victimAt, s.on(0))
	minority := s.blockOf(s.on(0), dataFile, victimAt)
	s.turnOnChecksums()
	s.scrubFinds(1, 0, 0)
	s.awaitsReport("BlocksOutvoted")
	s.same()
	if !bytes.Equal(s.blockOf(s.on(0), minorityFile, victimAt), minority) || !s.volume().Integrity.Complete {
		s.failf("the minority was not saved, or the checksums are incomplete: %v", s.volume().Integrity)
	}

	s.flip(dataFile, 0, s.on(0))
	s.verify(dev)
	s.nobodyLeft()
}

// Two replicas that differ without checksums both keep their content.
func TestConflictOverwritesNothing(t *testing.T) {
	s, dev := filled(t, 1, setup{replicas: 2, unchecked: true})
	s.net.overwhelmed = true
	s.flip(dataFile, victimAt, s.on(0))
	versions := [][]byte{s.blockOf(s.on(0), dataFile, victimAt), s.blockOf(s.on(1), dataFile, victimAt)}
	s.turnOnChecksums()
	s.scrubFinds(0, 0, 1)
	s.awaitsReport("ReplicasDisagree")
	for n, p := range versions {
		if !bytes.Equal(s.blockOf(s.on(n), dataFile, victimAt), p) || !bytes.Equal(s.blockOf(s.on(n), minorityFile, victimAt), p) {
			s.failf("the version of disk %d was overwritten or not saved", s.on(n).n)
		}
	}
	s.do(dev, write(victimAt, blockSize))
	s.scrubFinds(0, 0, 0)
}

// A scrub that finds nothing leaves the dirty bits and the checksums alone.
func TestCleanScrubWritesNothing(t *testing.T) {
	s, _ := filled(t, 1, setup{replicas: 2})
	for _, d := range s.holders(0) {
		d.arm("write head.idx #1 eio")
		d.arm("write head.sum #1 eio")
		d.hold(syncs)
		d.hold(repairs)
	}
	s.scrubFinds(0, 0, 0)
	s.run(2 * image.CheckpointEvery)
	for _, d := range s.holders(0) {
		if len(d.held[syncs])+len(d.held[repairs]) > 0 || d.opened > 0 {
			s.failf("disk %d was written or synced", d.n)
		}
	}
}

// A new primary continues a scrub from its last report, and keeps its counts.
func TestScrubResumes(t *testing.T) {
	s, dev := filled(t, 1, setup{replicas: 2})
	s.do(dev, write(groupSize+victimAt, blockSize).withFUA())
	s.run(40 * time.Second)
	s.flip(dataFile, victimAt, s.on(1))
	s.flip(dataFile, groupSize+victimAt, s.on(1))
	s.on(0).hold(looks)
	s.startScrub()
	for s.scrubbing().Offset == 0 { // one inspection per second
		s.on(0).release(looks)
		s.run(0)
		s.on(0).hold(looks)
		s.run(time.Second)
	}
	s.server.find(s.id).handOver()
	s.on(0).release(looks)
	if r := s.scrubbed(); r.Id != 1 || r.Repaired != 2 || r.Partial || r.Checked != filledSize+blockSize {
		s.failf("the scrub ended with {%v}", r)
	}
	s.same()
}

// The patrol condemns damage in a region that is never idle, before a crash can hide it.
func TestPatrol(t *testing.T) {
	s, dev := filled(t, 1, setup{})
	s.net.overwhelmed = true
	s.server.find(s.id).handOver() // the next primary patrols between two checkpoints
	s.run(time.Second)
	s.do(dev, write(victimAt, blockSize))
	s.flip(dataFile, victimAt, s.on(0))
	// Here a region is one block. Writes that move through its extent keep it stale.
	for n := range int64(12*60 + 2) {
		s.do(dev, write(filledSize+n%32*blockSize, blockSize))
		s.run(5 * time.Second)
	}
	s.lacksOnlyTheVictim(s.afterBlackoutOfFlushed(dev))
}

// The scrub has ended in the last extent group, and the patrol's last step is in the first.
func TestPatrolAfterAScrub(t *testing.T) {
	s, dev := filled(t, 1, setup{size: 3 * groupSize})
	s.do(dev, write(2*groupSize, blockSize))
	s.scrubFinds(0, 0, 0)
	s.on(0).compared = 0
	for range 12*60 + 2 {
		s.do(dev, write(0, blockSize))
		s.run(5 * time.Second)
	}
	if n := s.on(0).compared; n != 1 {
		s.failf("the patrol has checked %d blocks, want 1", n)
	}
}

// Checksums go on and off under load, without an error, a lost session or a replica marked out.
func TestChecksumsSwitchUnderLoad(t *testing.T) {
	eachSeed(t, 3, func(t *testing.T, seed uint64) {
		s := start(t, seed, setup{replicas: 1 + int(seed%3), restless: true})
		o := newOwner(s)
		o.work(s.now + 5*time.Second)
		for n := range 6 {
			s.run(s.between(0, 1500*time.Millisecond))
			s.switchChecksums(n%2 == 1)
		}
		s.run(5 * time.Second)
		s.settle(o)
		s.scrubFinds(0, 0, 0)
		s.unbroken(o.dev, 1)
		s.nobodyLeft()

		s.flip(dataFile, 0, s.holders(0)[0]) // the last switch has taken effect
		if s.net.overwhelmed = s.replicas == 1; s.replicas == 1 {
			s.scrubFinds(0, 1, 0)
		} else {
			s.scrubFinds(1, 0, 0)
		}
	})
}

// A full replica that crashed and lost a write does not undo that write on the others.
func TestFullReplicaThatCrashedDoesNotWin(t *testing.T) {
	s, dev := filled(t, 1, setup{replicas: 2, timeout: never})
	full := s.on(0)
	s.do(dev, write(filledSize, blockSize).withFUA())
	s.server.kill()
	testkit.Check(t, s.damage(full, dataFile, func(f vfs.File) error { return f.PunchHole(filledSize, blockSize) }))
	full.leave(overfull)
	s.restart()
	s.run(time.Second)
	s.reconnect(dev)
	s.run(5 * time.Second)
	full.roomAgain()
	s.verify(dev)
	s.same()
}
