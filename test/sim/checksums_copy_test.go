package sim

import (
	"bytes"
	"slices"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/primary/core"
	"github.com/gabion-storage/gabion/server/vfs"
)

// A resync of data without checksums does not overwrite a good block on the word of one source.
func TestResyncAsksAllSourcesOfOldData(t *testing.T) {
	s, dev := filled(t, 1, setup{replicas: 3, unchecked: true})
	s.net.overwhelmed = true
	late := s.on(2)
	s.do(dev, write(victimAt, blockSize).withFUA()) // the resync compares this block
	right := s.blockOf(late, dataFile, victimAt)
	late.host.server.kill()
	s.do(dev, write(0, blockSize))
	s.flip(dataFile, victimAt, s.on(0))
	s.switchChecksums(true)
	s.run(5 * time.Second)
	late.host.server.start()
	s.joins(late)
	s.scrub()
	if s.same(); !bytes.Equal(s.blockOf(late, dataFile, victimAt), right) {
		s.failf("the damage of the first source has spread")
	}
}

// The checksums that a finished scrub has added survive a crash.
func TestAddedChecksumsAreDurable(t *testing.T) {
	s, dev := filled(t, 1, setup{unchecked: true})
	s.net.overwhelmed = true
	s.turnOnChecksums()
	s.scrubFinds(0, 0, 0)
	dev = s.afterBlackout(dev)
	s.flip(dataFile, victimAt, s.on(0))
	s.lacksOnlyTheVictim(dev)
}

// An outdated checksum page expects zeros. The empty target of a drain must not supply them.
func TestOutdatedChecksumsYieldNoZeros(t *testing.T) {
	s, dev := filled(t, 1, setup{nodes: 2})
	s.net.overwhelmed = true
	old := s.blockOf(s.on(0), sumFile, 0)
	s.do(dev, write(filledSize, blockSize).withFUA())
	s.run(70 * time.Second)
	testkit.Check(t, s.damage(s.on(0), sumFile, overwritten(0, old)))
	s.on(0).harm.data = true // that is how it looks
	s.killed()
	s.evacuate(s.on(0))
	s.fails(dev, read(filledSize, blockSize))
}

// A bad sector of an only replica delays its drain, but does not stall it.
func TestDrainOfABadSector(t *testing.T) {
	s, dev := filled(t, 1, setup{nodes: 2})
	s.on(0).badBlocks = []int64{victimAt}
	s.evacuate(s.on(0))
	s.lacksOnlyTheVictim(dev)
}

// A read error that passes costs no data, even if it meets the drain of an only replica.
func TestDrainOutlastsAPassingReadError(t *testing.T) {
	s, dev := filled(t, 1, setup{nodes: 2})
	s.on(0).badBlocks = []int64{victimAt}
	s.setPaused(false)
	s.mark(metapb.MarkDisks_DRAINED, s.on(0))
	s.until("the drain meets the error", func() bool { return s.on(0).harm.misread })
	s.run(500 * time.Millisecond)
	s.on(0).badBlocks = nil
	s.evacuate(s.on(0))
	s.verify(dev)
}

// A write to part of a bad block on a resyncing replica repairs it, and the resync goes on.
func TestPartialWriteDoesNotRestartAResync(t *testing.T) {
	s, dev := filled(t, 1, setup{replicas: 2})
	late := s.on(1)
	late.host.server.kill()
	s.do(dev, write(0, blockSize))
	testkit.Check(t, s.damage(late, dataFile, func(f vfs.File) error { return f.PunchHole(victimAt, blockSize) }))
	late.hold(looks)
	late.host.server.start()
	s.until("the resync has begun", func() bool { return len(late.held[looks]) > 0 })
	w := dev.submit(write(victimAt, grain))
	s.run(500 * time.Millisecond)
	if m := s.server.find(s.id).core.Status().Replicas; !slices.ContainsFunc(m, func(m core.ReplicaStatus) bool { return m.State == core.StateResyncing }) {
		s.failf("the write ended the resync: %v", m)
	}
	late.release(looks)
	s.until("the write is answered", func() bool { return w.done })
	s.joins(late)
	if err := s.alike(); err != nil {
		s.failf("the block was left to a scrub: %v", err)
	}
}

// A reconciliation that met a block which no device could read does not keep later scrubs partial.
func TestScrubAfterAnAbandonedRepair(t *testing.T) {
	s, dev := filled(t, 1, setup{replicas: 2})
	s.do(dev, write(victimAt, blockSize).withFUA())
	s.on(0).badBlocks, s.on(1).badBlocks = []int64{victimAt}, []int64{victimAt}
	s.killedAll()
	s.fails(dev, read(victimAt, blockSize))
	s.do(dev, write(victimAt, blockSize))
	s.scrubFinds(0, 0, 0)
}
