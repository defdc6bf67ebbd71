package sim

import (
	"fmt"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/image"
)

// Resyncs that follow the primary's write set; see server/primary/REPLICAS.md.

// sprinkle writes one random block each half second.
func (s *sim) sprinkle(d *device, length time.Duration) {
	s.t.Helper()
	for end := s.now + length; s.now < end; s.run(time.Second / 2) {
		s.do(d, write(s.rand.Int64N(s.size/blockSize)*blockSize, blockSize))
	}
}

// unverified counts the blocks of a replica that have no trusted checksum.
func (s *sim) unverified(d *disk) (n int) {
	s.t.Helper()
	files, err := image.OpenOffline(d.mem.Backup(), diskPath)
	testkit.Check(s.t, err)
	defer files.Close()
	img, err := files.Image(s.id)
	testkit.Check(s.t, err)
	defer img.Close()
	p, found := make([]byte, geometry.ExtentSize), make([]block.Inspected, geometry.ExtentSize/blockSize)
	for off := int64(0); off < s.size; off += geometry.ExtentSize {
		img.ReadBlocks(p, off, found)
		for _, b := range found {
			if b.Condition != block.Good {
				n++
			}
		}
	}
	return n
}

func TestCrashedSecondaryComparesRecentWrites(t *testing.T) {
	const recent = 2 * 25 // writes in a round of expiry, its pause and the outage
	for _, groups := range []int64{1, 10} {
		for name, crash := range map[string]func(*server){"kill": (*server).kill, "power cut": (*server).cutPower} {
			t.Run(fmt.Sprint(groups, " groups, ", name), func(t *testing.T) {
				s := start(t, 1, setup{replicas: 3, size: groups * groupSize})
				n1, out := s.device("n1"), s.on(2)
				s.fillAll(n1)
				s.sprinkle(n1, 55*time.Second)
				crash(out.host.server)
				s.sprinkle(n1, 5*time.Second)
				if n := s.rejoins(out); n > recent {
					s.failf("the resync compared %d blocks, want at most %d", n, recent)
				}
				if s.unverified(out) == 0 {
					s.failf("the crash has left no checksum uncertain")
				}
				s.release(n1)
				s.until("the volume is closed", s.isClosed)
				if n := s.unverified(out); n > 0 {
					s.failf("the patrol has left %d blocks unverified", n)
				}
				s.same()
			})
		}
	}
}

// Each case gives the returning replica a difference for which no source has a dirty bit.
func TestWriteSetCoversWhatNoSourceHasMarked(t *testing.T) {
	for name, differ := range map[string]func(s *sim, out *disk){
		"a repair that it has not synced": func(s *sim, out *disk) {
			s.flip(dataFile, victimAt, out)
			s.scrubFinds(1, 0, 0)
			out.host.server.cutPower()
		},
		"a lost extent record": func(s *sim, out *disk) {
			out.host.server.kill()
			s.loseData(out)
		},
	} {
		t.Run(name, func(t *testing.T) {
			s, _ := filled(t, 1, setup{replicas: 3})
			differ(s, s.on(2))
			s.rejoins(s.on(2))
		})
	}
}

func TestWriteSetHasAWriteThatTheSourceRefused(t *testing.T) {
	s := start(t, 1, setup{replicas: 2, nodes: 3})
	n1, source, out := s.device("n1"), s.on(1), s.on(2)
	s.allocate(n1, 0, source, out)
	s.run(cleared)
	source.leave(-groupSize)
	s.waits(time.Second/10, n1.submit(write(2*geometry.ExtentSize, blockSize)))
	if s.alike() == nil {
		s.failf("the write has not made the replicas differ")
	}
	out.host.server.kill()
	n1.end()
	s.run(15 * time.Second)
	source.roomAgain()
	s.rejoins(out)
}

// A move's target has no dirty bits for a trim that preceded it.
func TestWriteSetOutlastsAMove(t *testing.T) {
	s, n1 := filled(t, 1, setup{replicas: 2, nodes: 3})
	out := s.on(1)
	s.do(n1, trim(0, filledSize))
	s.setPaused(false)
	s.mark(metapb.MarkDisks_DRAINED, s.on(0))
	s.emptied(s.on(0))
	out.host.server.cutPower()
	s.rejoins(out)
}

// The first attempt has restored the lost records, so the second finds none missing.
func TestWriteSetSurvivesAnInterruptedResync(t *testing.T) {
	s, _ := filled(t, 1, setup{replicas: 3})
	out := s.on(2)
	out.host.server.kill()
	s.loseData(out)
	out.hold(repairs)
	s.leaves(out)
	out.host.server.start()
	s.until("the first repair", func() bool { return len(out.held[repairs]) > 0 })
	out.host.server.kill()
	out.release(repairs)
	s.rejoins(out)
}

// The primary knows nothing of its predecessor's writes.
func TestWriteSetStartsUnknown(t *testing.T) {
	s, n1 := filled(t, 1, setup{replicas: 2})
	out := s.on(1)
	s.away(n1, out, 1)
	s.server.find(s.id).handOver()
	s.trickle(n1, time.Minute)
	s.rejoins(out)
}

func TestWriteSetOverflowsIntoDirtyBits(t *testing.T) {
	const words, wordSize = 4096, 64 * blockSize
	s, n1 := filled(t, 1, setup{replicas: 3, size: 2 * words * wordSize})
	out := s.on(2)
	out.host.server.kill()
	s.do(n1, write(0, blockSize), trim(blockSize, words*wordSize), write(2*blockSize, blockSize))
	s.rejoins(out)
}

func (s *sim) loseData(d *disk) {
	testkit.Check(s.t, s.damage(d, "head.idx", overwritten(2*blockSize, make([]byte, 16*blockSize))))
	testkit.Check(s.t, s.damage(d, dataFile, overwritten(0, make([]byte, filledSize))))
}

// A disk that is rolled back to before a round's sync lacks writes whose bits have expired.
func TestRollbackIntoARoundOfExpiry(t *testing.T) {
	for age := range 12 {
		s, n1 := onThree(t, 1)
		out := s.on(2)
		var backups []*backup
		for off := int64(0); s.transitions["dirty bits: expired"] < 6; off += geometry.ExtentSize / 4 {
			s.do(n1, write(off%groupSize+off/groupSize*blockSize, blockSize))
			backups = append(backups, out.host.backUp(deviceImage, out))
			s.run(time.Second / 2)
		}
		out.host.server.cutPower()
		backups[len(backups)-1-age].restore()
		s.rejoins(out)
	}
}

// TestRandomWriteSet crashes a secondary at a random time after other faults. The client seldom
// writes a block twice, and stops before the secondary returns.
func TestRandomWriteSet(t *testing.T) {
	eachSeed(t, 10, func(t *testing.T, seed uint64) {
		c := randomSetup(seed, 2+int(seed%2))
		c.rots = false
		s := start(t, seed, c)
		o := newOwner(s)
		o.think = time.Duration(o.depth) * s.between(20*time.Millisecond, time.Second/2)
		for off := int64(0); off < s.size; off += blockSize {
			o.hot = append(o.hot, off)
		}
		f := &faults{owner: o, pause: s.between(time.Second, 10*time.Second)}
		o.faults, f.kinds = f, []func(){f.kill, f.powerCut, f.hang, f.badSync, f.badWrite, f.badRead, f.fill, f.badConn, f.drain, f.cutOff}
		o.work(s.now + time.Hour)
		s.run(s.between(15*time.Second, 30*time.Second))
		f.work(s.now + s.between(0, 10*time.Second))
		s.run(f.until - s.now)
		s.until("all replicas are in sync", s.whole)
		s.run(s.between(0, 20*time.Second))

		victim := f.weak()
		if victim == s.primary() || !f.dispensable(victim) {
			return
		}
		oneOf(s.rand, victim.kill, victim.cutPower)()
		o.until = s.now + s.between(0, 3*time.Second)
		s.run(30 * time.Second)
		f.heal()
		s.until("all requests are answered", func() bool { return len(o.dev.pending) == 0 })
		s.until("all replicas are in sync", s.whole)
		if err := s.alike(); err != nil {
			s.failf("when the last replica was marked in: %v", err)
		}
		s.settle(o)
		s.converge()
		s.settle(o)
		s.atRest(o, false)
	})
}
