package sim

import (
	"math/rand/v2"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
)

// Volumes that two consumers write through their own attachments.

func twoWriters(t *testing.T, replicas int) (s *sim, n1, n2 *device) {
	t.Helper()
	s = start(t, 1, setup{replicas: replicas, shared: true})
	n1, n2 = s.device("n1"), s.device("n2")
	s.do(n1, write(X, blockSize), flush())
	return s, n1, n2
}

// A detach fences one writer without a pause for the other. A write that it left in flight cannot
// overwrite that of a successor, which attaches before the detach is confirmed.
func TestSharedDetach(t *testing.T) {
	s, n1, n2 := twoWriters(t, 1)
	s.disk(0).holdNext(writes)
	n1.submit(write(X, blockSize))
	s.until("the write is stuck", func() bool { return len(s.disk(0).held[writes]) == 1 })
	old, session := s.view().Attachment(s.id, "n1"), n2.name.session
	s.detach(old.Id)
	s.broken(n1, block.ErrPermission)
	s.do(n2, write(X+blockSize, blockSize))

	n3 := s.device("n3")
	last := n3.submit(write(X, blockSize))
	s.waits(500*time.Millisecond, last)
	if !s.attached(old.Id) {
		t.Fatal("detached while a write of n1 was in flight")
	}
	s.disk(0).release(writes)
	s.done(last)
	s.until("the detach", func() bool { return !s.attached(old.Id) })
	n1.end()
	s.shows(n2, last)
	s.unbroken(n2, 1)
	if n2.name.session != session {
		t.Errorf("n2 had to reconnect %d times", n2.name.session-session)
	}
}

func TestSharedFlushCoversTheOtherWriter(t *testing.T) {
	for left := range 3 {
		s, n1, n2 := twoWriters(t, 3)
		w := write(X, 32*blockSize)
		s.do(n1, w)
		s.do(n2, flush())
		s.darkness(left)
		s.shows(s.afresh(n1), w)
	}
}

// Lost writes fail every device, because any consumer may have read them. Each recovers alone.
func TestSharedCacheEpoch(t *testing.T) {
	for name, lose := range map[string]func(s *sim, n1, n2 *device){
		"power cut":   func(s *sim, n1, n2 *device) { s.powerCut(); n1.connect(); n2.connect() },
		"failed sync": func(s *sim, n1, _ *device) { s.disk(0).failSync(); n1.submit(flush()) },
	} {
		t.Run(name, func(t *testing.T) {
			s, n1, n2 := twoWriters(t, 1)
			s.do(n1, write(X, blockSize))
			s.do(n2, read(X, blockSize))
			lose(s, n1, n2)
			s.broken(n1, block.ErrCacheLost)
			s.broken(n2, block.ErrCacheLost)
			w := write(X, blockSize)
			s.do(s.afresh(n1), w)
			s.shows(s.afresh(n2), w)
		})
	}
}

func TestSharedGrowth(t *testing.T) {
	s, n1, n2 := twoWriters(t, 3)
	testkit.Check(t, s.resize(4*groupSize))
	s.until("the growth", func() bool { return s.status().Size == 4*groupSize })
	w := write(3*groupSize, blockSize)
	s.do(n1, w)
	s.shows(n2, w)
	if n1.name.session != 1 || n2.name.session != 1 {
		t.Errorf("the devices reconnected: sessions %d and %d", n1.name.session, n2.name.session)
	}
}

// TestSharedRandom is TestRandom with a second consumer, which overwrites the same blocks.
func TestSharedRandom(t *testing.T) {
	eachSeed(t, fixedRuns/4, func(t *testing.T, seed uint64) {
		r := rand.New(rand.NewPCG(seed, 0x73686172))
		replicas := oneOf(r, 1, 2, 3, 3)
		s := start(t, seed, setup{
			shared: true, replicas: replicas, nodes: replicas + r.IntN(3), disks: 1 + r.IntN(2), moves: *movesFlag, sockets: 1 + r.IntN(4),
			writeThrough: r.IntN(5) == 0, relayed: r.IntN(4) == 0 || *relayedFlag,
		})
		first, second := newOwner(s), newOwnerOn(s, "n3", "n4")
		f, other := newFaults(first), &faults{owner: second}
		f.kinds = append(f.kinds, f.moveAway, other.moveAway, other.badConn, other.newSession)
		end := s.now + s.between(5*time.Second, 30*time.Second)
		first.work(end)
		second.work(end)
		f.work(end)
		s.run(end - s.now)
		f.heal()
		s.until("the second consumer is idle", func() bool { return !second.moving && len(second.dev.pending) == 0 })
		for range 2 { // a growth may have added extent groups
			s.settle(first)
			s.settle(second)
		}
		s.converge()
		s.settle(second)
		s.verify(second.dev)
		s.settle(first)
		for _, c := range first.made {
			if c.volume() != nil {
				c.judgeClone()
			}
		}
		s.atRest(first, f.blackouts || f.parted)
	})
}
