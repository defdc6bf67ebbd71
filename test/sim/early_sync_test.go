package sim

import (
	"testing"
	"time"
)

// Early syncs: those that are requested together with a write.

// logging returns a volume on three nodes whose primary expects a FLUSH after the next write.
func logging(t *testing.T, seed uint64) (s *sim, n1 *device) {
	t.Helper()
	s, n1 = onThree(t, seed)
	s.appends(n1, 10)
	return s, n1
}

// appends writes and flushes n blocks, one at a time.
func (s *sim) appends(d *device, n int64) {
	s.t.Helper()
	for i := range n {
		s.do(d, write(i*blockSize, blockSize))
		s.do(d, flush())
	}
}

// survives checks that a write is on a node's replica after all nodes have lost power.
func (s *sim) survives(d *device, node int, w *call) {
	s.t.Helper()
	s.darkness(node)
	d = s.afresh(d)
	s.shows(d, w)
	s.verify(d)
}

func TestEarlySyncSavesTheTrip(t *testing.T) {
	s, n1 := logging(t, 1)
	chained, separate := s.transitions["sync: chained"], s.transitions["sync: separate"]
	s.appends(n1, 20)
	chained, separate = s.transitions["sync: chained"]-chained, s.transitions["sync: separate"]-separate
	if chained+separate != 3*20 || separate > 20 {
		t.Errorf("%d chained and %d separate syncs of one local and two remote replicas", chained, separate)
	}
}

// postponed returns a write that has arrived behind a FLUSH without early syncs, and waits for it.
func postponed(t *testing.T) (s *sim, n1 *device, f, w *call) {
	t.Helper()
	s, n1 = logging(t, 1)
	s.run(time.Minute) // the leases end, so the next FLUSH needs syncs of its own
	s.on(1).hold(syncs)
	f = n1.submit(flush())
	s.run(10 * time.Millisecond)
	w = n1.submit(write(X, 16*blockSize))
	s.waits(time.Second, w)
	return s, n1, f, w
}

func TestWriteBehindAFlushGetsEarlySyncs(t *testing.T) {
	s, n1, f, w := postponed(t)
	before := s.transitions["sync: chained"]
	s.on(1).release(syncs)
	s.done(f, w)
	s.do(n1, flush())
	if chained := s.transitions["sync: chained"] - before; chained < 2 {
		t.Errorf("%d syncs on two remote replicas were chained to the write", chained)
	}
	s.survives(n1, 1, w)
}

func TestSecondWriteEndsThePostponement(t *testing.T) {
	s, n1, _, w := postponed(t)
	s.do(n1, write(0, blockSize))
	if s.run(10 * time.Millisecond); !w.done {
		t.Error("the write still waits")
	}
}

func TestPostponedWriteOutlivesAHungSync(t *testing.T) {
	s, _, f, w := postponed(t)
	s.run(2 * time.Minute)
	if s.done(f, w); s.isIn(s.on(1)) {
		t.Error("the replica whose sync hangs is in sync")
	}
}

func TestEarlySyncIsAwaited(t *testing.T) {
	for node := range 3 {
		for _, fua := range []bool{false, true} {
			s, n1 := logging(t, 1)
			s.on(node).hold(syncs)
			w := write(X, 16*blockSize)
			w.fua = fua
			last := n1.submit(w)
			if !fua {
				s.done(w) // it does not wait for a sync that no client has asked for
				last = n1.submit(flush())
			}
			s.waits(time.Second, last)
			s.on(node).release(syncs)
			s.done(last)
			s.survives(n1, node, w)
		}
	}
}

func TestEarlySyncCoversNoLaterWrite(t *testing.T) {
	s, n1 := logging(t, 1)
	s.do(n1, write(0, blockSize))
	s.run(50 * time.Millisecond)
	w := write(X, 16*blockSize)
	s.do(n1, w)
	s.do(n1, flush())
	s.survives(n1, 1, w)
}

func TestEarlySyncCoversNoWriteInFlight(t *testing.T) {
	s, n1 := onThree(t, 1)
	s.do(n1, write(X, 16*blockSize), flush())
	s.on(1).holdNext(writes)
	slow := n1.submit(write(X, 16*blockSize))
	s.run(200 * time.Millisecond)
	s.do(n1, write(0, blockSize).withFUA())
	s.on(1).release(writes)
	s.done(slow)
	s.do(n1, read(0, blockSize)) // renews the leases
	s.do(n1, flush())
	s.survives(n1, 1, slow)
}

func TestEarlySyncFails(t *testing.T) {
	s, n1 := logging(t, 1)
	s.on(1).hold(syncs)
	s.do(n1, write(X, 16*blockSize))
	f := n1.submit(flush())
	s.on(1).failSync()
	s.on(1).release(syncs)
	s.done(f)
	if s.isIn(s.on(1)) {
		t.Error("the FLUSH was answered while the replica that lost the write was in sync")
	}
}

// The early syncs succeeded before the successor came, so only the leases can stop the FLUSH.
func TestEarlySyncOfADeposedPrimary(t *testing.T) {
	s, n1 := logging(t, 1)
	s.do(n1, write(X, blockSize))
	s.run(50 * time.Millisecond)
	s.server.loseSight()
	n2 := s.goesTo(s.net.servers[1], n1)
	s.done(n2.submit(write(X, blockSize)))
	f := n1.submit(flush())
	s.run(20 * time.Second)
	if f.done && f.err == nil {
		t.Fatal("a deposed primary said that all is durable")
	}
}
