package sim

import (
	"flag"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
)

var relayedFlag = flag.Bool("relayed", false, "make the client of every random run a plain one behind a relay")

// relayedPair is two connections of one plain client, each a stream of its own.
func relayedPair(t *testing.T, c setup) (s *sim, a, b *device) {
	c.relayed = true
	s = start(t, 1, c)
	a = s.device("n1")
	b = s.stage(s.view().Attachment(s.id, "n1"))
	s.connected(b)
	s.do(a, write(0, blockSize))
	return s, a, b
}

// The primary never hears that the first attempt was abandoned, and reads its write much later.
func TestH02RelayedWriteParsedLate(t *testing.T) {
	s, a, b := relayedPair(t, setup{})
	first, sibling := a.socks[0], b.socks[0]
	first.holdUp(20 * time.Second)
	w1 := a.submit(write(X, blockSize))
	s.until("w1 is in the receive buffer", func() bool { return len(first.unread) == 1 })
	first.cut()
	s.done(w1)
	w2 := write(X, blockSize)
	s.do(b, w2)
	s.run(time.Minute)
	s.shows(a, w2)
	if !sibling.ready {
		t.Error("the sibling connection was closed")
	}
}

func TestH04AttemptWaitsForTheOlderOne(t *testing.T) {
	s, a, _ := relayedPair(t, setup{})
	s.disk(0).hold(writes)
	w1 := a.submit(write(X, blockSize))
	s.until("w1 is in flight", func() bool { return s.status().InFlight == 1 })
	a.socks[0].cut()
	a.connect()
	s.waits(1900*time.Millisecond, w1)
	if a.socks[0].ready {
		t.Fatal("an attempt was answered while a write of the older one was in flight")
	}
	s.disk(0).release(writes)
	s.done(w1)
	s.shows(a, w1)
}

func TestH05DelayedAttemptClosesNothing(t *testing.T) {
	s, a, _ := relayedPair(t, setup{})
	a.slow = 10 * time.Second
	a.connect()
	a.slow = 0
	a.connect()
	s.connected(a)
	newest := a.socks[0]
	s.run(time.Minute)
	if !newest.ready {
		t.Fatal("a delayed handshake closed the newest attempt")
	}
}

func TestH21RelayedClientLearnsOfLostData(t *testing.T) {
	s, a, b := relayedPair(t, setup{})
	s.killed()
	s.do(a, write(X, blockSize))
	s.unbroken(a, 1)
	s.powerCut()
	for _, d := range []*device{a, b} {
		f := d.submit(flush())
		s.broken(d, block.ErrCacheLost)
		s.waits(time.Second, f)
	}
}

func TestH22RelayedClientOutlivesItsPrimary(t *testing.T) {
	s, a, b := relayedPair(t, setup{replicas: 3, moves: true})
	s.on(1).hold(writes)
	w1 := a.submit(write(X, blockSize))
	s.until("w1 is in flight", func() bool { return s.status().InFlight == 1 })
	s.server.cutPower()
	s.on(1).release(writes)
	s.done(w1)
	w2 := write(X, blockSize)
	s.do(b, w2, flush())
	s.restart()
	s.same()
	s.shows(a, w2)
	s.unbroken(a, 1)
}

// A write is parked at a new primary that cannot reach the only replica, and the relay is directed
// back to the old primary, which could not fence that write.
func TestH94RelayNeverReturnsToAnOlderPrimary(t *testing.T) {
	s, a, _ := relayedPair(t, setup{nodes: 2})
	old := s.server
	old.loseSight()
	s.net.isolate(old)
	s.turned = s.net.servers[1]
	a.connect()
	s.connected(a)
	w1 := a.submit(write(X, blockSize))
	s.waits(time.Second, w1)
	a.socks[0].cut()
	s.turned = old
	s.waits(20*time.Second, w1)
	s.turned = nil
	old.seeAgain()
	s.net.join(old)
	s.done(w1)
	s.shows(a, w1)
}
