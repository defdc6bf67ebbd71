package sim

import (
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
)

// The hazards of a deposed primary that is still running. n1 stays connected to it and reads; n2 is
// the next session of the same attachment, at another server.

// goesTo opens the next session at another server, which takes the grant. d stays where it is.
func (s *sim) goesTo(o *server, d *device) *device {
	s.turned, d.closing = o, true
	next := &device{world: s.world, primary: s.turnTo, log: s.log, node: d.node, want: s.sockets, timeout: s.timeout, name: d.name}
	next.connect()
	return next
}

// keepsReading has a device read a block again and again, on new connections too: the log checks
// the results.
func (s *sim) keepsReading(d *device, at *server, off int64) {
	if !d.anyUp() && at.up && !at.frozen {
		d.socks = []*conn{at.dial(d, d.name, 0)}
	}
	if d.pick(nil) != nil && len(d.pending) < 4 {
		d.submit(read(off, blockSize))
	}
	s.after(5*time.Millisecond, func() { s.keepsReading(d, at, off) })
}

// TestDeposedPrimaryShowsNothingOld covers H06, H12 and H13, with each fault that keeps a primary
// from learning of its successor.
func TestDeposedPrimaryShowsNothingOld(t *testing.T) {
	restart := func(s *sim) {
		for _, o := range s.net.servers[1:] {
			o.kill()
			o.start()
		}
	}
	for _, c := range []struct {
		name string
		part func(s *sim, p *server)
	}{
		{"H06: out of the metadata service's sight", func(_ *sim, p *server) { p.loseSight() }},
		{"H06: cut off", func(s *sim, p *server) { p.loseSight(); s.net.isolate(p) }},
		{"H12: stopped", func(_ *sim, p *server) { p.loseSight(); p.stop(10 * time.Second) }},
		{"H12: stopped for a moment", func(s *sim, p *server) { p.loseSight(); s.net.isolate(p); p.stop(900 * time.Millisecond) }},
		{"H13: cut off from copies that restart", func(s *sim, p *server) { p.loseSight(); s.net.isolate(p); restart(s) }},
	} {
		for _, allocated := range []bool{true, false} {
			t.Run(c.name+map[bool]string{true: "", false: ", nothing is born"}[allocated], func(t *testing.T) {
				s := start(t, 1, setup{replicas: 3})
				n1 := s.device("n1")
				if allocated {
					s.do(n1, write(X, blockSize))
				}
				s.keepsReading(n1, s.server, X)
				s.run(2 * time.Second)
				if n1.log.Allowed(X); n1.errors > 0 {
					t.Fatal("it could not be read before")
				}
				c.part(s, s.server)
				n2 := s.goesTo(s.net.servers[1], n1)
				w := n2.submit(write(X, blockSize))
				s.within(6*time.Second, "the next primary serves", func() bool { return w.done })
				s.run(15 * time.Second)
				s.server.seeAgain()
				s.net.join(s.server)
				s.run(5 * time.Second)
				s.shows(n2, w)
				s.unbroken(n2, 1)
			})
		}
	}
}

// TestH93FlushOfADeposedPrimary: it acknowledges no FLUSH, even if it knows of no replica that
// would have to sync.
func TestH93FlushOfADeposedPrimary(t *testing.T) {
	for _, allocated := range []bool{true, false} {
		s := start(t, 1, setup{replicas: 3})
		n1 := s.device("n1")
		if allocated {
			s.do(n1, write(X, blockSize))
		}
		s.do(n1, flush())
		s.server.loseSight()
		n2 := s.goesTo(s.net.servers[1], n1)
		s.done(n2.submit(write(X, blockSize)))
		if n1.pick(nil) == nil {
			n1.socks = []*conn{s.server.dial(n1, n1.name, 0)}
			s.run(100 * time.Millisecond)
		}
		f := n1.submit(flush())
		s.run(20 * time.Second)
		if f.done && f.err == nil {
			t.Fatalf("born %t: a deposed primary said that all is durable", allocated)
		}
	}
}

// onOne creates a volume with its only replica on the first of two nodes, which is partitioned
// together with n1.
func onOne(t *testing.T) (s *sim, n1 *device) {
	s = start(t, 1, setup{replicas: 1, nodes: 2})
	n1 = s.device("n1")
	s.do(n1, write(X, blockSize))
	s.run(time.Second) // nothing that it asked the metadata service is under way
	s.server.loseSight()
	s.net.isolate(s.server)
	return s, n1
}

func TestH18FlushAndAnUnsealedRun(t *testing.T) {
	s, n1 := onOne(t)
	n2 := s.goesTo(s.net.servers[1], n1)
	w := write(X, blockSize)
	s.do(n1, w) // acknowledged by the old primary
	f := n2.submit(flush())
	s.waits(20*time.Second, f)
	s.server.seeAgain()
	s.net.join(s.server)
	s.done(f)
	s.blackout()
	s.shows(s.afresh(n2), w)
}

func TestH73UnpublishWithARunOutOfReach(t *testing.T) {
	s, n1 := onOne(t)
	a := s.view().Attachment(s.id, "n1")
	s.detach(a.Id)
	m, err := mapOf(s.view(), s.id)
	testkit.Check(t, err)
	s.net.servers[1].open(m, func(_ *volume, err error) {
		if err != nil {
			s.failf("open: %v", err)
		}
	})
	s.run(20 * time.Second)
	s.do(n1, write(X, blockSize))
	if !s.attached(a.Id) {
		t.Fatal("detached while n1 can write")
	}
	s.server.seeAgain()
	s.net.join(s.server)
	s.until("the detach", func() bool { return !s.attached(a.Id) })
	n1.end()
	s.do(s.device("n2"), read(X, blockSize))
}

// TestH94ParkedAtTheLateSeal: w1 waits at the next primary, is sent to the old one again, and w2
// follows it there.
func TestH94ParkedAtTheLateSeal(t *testing.T) {
	s, n1 := onOne(t)
	n2 := s.goesTo(s.net.servers[1], n1)
	s.connected(n2)
	w1 := n2.submit(write(X, blockSize))
	s.waits(time.Second, w1)
	for _, c := range n2.socks {
		c.cut() // the server does not learn that the client has left
	}
	n2.end()
	s.do(n1, write(X, blockSize))
	w2 := write(X, blockSize)
	s.do(n1, w2, flush())
	s.server.seeAgain()
	s.net.join(s.server)
	s.run(20 * time.Second)
	n3 := s.goesTo(s.net.servers[1], n2)
	s.shows(n3, w2)
}

// TestH15FlushAtAnotherPrimary: a flush covers writes acknowledged under the previous grant.
func TestH15FlushAtAnotherPrimary(t *testing.T) {
	s, n1 := onThree(t, 1)
	w := write(X, blockSize)
	s.do(n1, w)
	s.server.kill()
	n2 := s.goesTo(s.net.servers[1], n1)
	s.done(n2.submit(flush()))
	s.blackout()
	s.shows(s.afresh(n2), w)
	s.same()
}

// TestH32MemberAwayAtOpen: a write reached C only, which is out of reach when the next primary
// opens, and reboots before it is back.
func TestH32MemberAwayAtOpen(t *testing.T) {
	s, n1 := onThree(t, 32)
	c := s.on(2)
	s.on(0).hold(writes)
	s.on(1).hold(writes)
	n1.submit(write(X, blockSize))
	s.run(10 * time.Millisecond)
	s.net.isolate(c.host.server)
	s.server.kill()
	n2 := s.goesTo(s.net.servers[1], n1)
	w := n2.submit(write(2*X, blockSize))
	s.run(3 * time.Second)
	s.on(0).release(writes)
	s.on(1).release(writes) // too late for what the old primary sent
	s.done(w, n2.submit(flush()))
	c.host.server.cutPower()
	s.restart()
	c.host.server.start()
	s.net.join(c.host.server)
	s.same()
	s.shows(n2, w)
	s.verify(n2)
	s.unbroken(n2, 1)
}

// TestH33TailsDiffer: a write is on A only, a trim on B only, another write on both, and C's
// process dies with the primary. The client sends all three again.
func TestH33TailsDiffer(t *testing.T) {
	s, n1 := onThree(t, 33)
	s.do(n1, write(X, 4*blockSize))
	b := s.on(1)
	s.on(2).hold(writes)
	b.holdNext(writes)
	all := []*call{n1.submit(write(X, blockSize))}
	s.run(10 * time.Millisecond)
	s.on(0).holdNext(writes)
	all = append(all, n1.submit(trim(X+blockSize, blockSize)))
	s.run(10 * time.Millisecond)
	all = append(all, n1.submit(write(X+2*blockSize, blockSize)))
	s.run(10 * time.Millisecond)
	s.server.kill()
	s.on(2).host.server.kill()
	s.turned = b.host.server
	n1.connect()
	s.run(time.Second)
	b.release(writes) // what A's process had sent
	s.done(all...)
	s.verify(n1)
	s.restart()
	s.on(2).host.server.start()
	s.same()
	s.verify(n1)
	s.unbroken(n1, 1)
}

// TestH43LateCommandOfAnOldPrimary: a primary proposes to mark C in, and dies. The command is
// applied after its successor has written without C.
func TestH43LateCommandOfAnOldPrimary(t *testing.T) {
	s, n1 := onThree(t, 43)
	c := s.on(2)
	s.away(n1, c, 20)
	s.control.delay = 20 * time.Second
	s.control.next("mark-in", late)
	c.host.server.start()
	s.until("the command is under way", func() bool { return len(s.control.fates["mark-in"]) == 0 })
	c.host.server.kill()
	s.server.kill()
	n2 := s.goesTo(s.net.servers[1], n1)
	w := write(X, blockSize)
	s.do(n2, w, flush())
	s.run(40 * time.Second)
	if s.isIn(c) {
		s.failf("C counts, and lacks a write")
	}
	s.restart()
	c.host.server.start()
	s.same()
	s.shows(n2, w)
	s.unbroken(n2, 1)
}

// TestH34TakeoverDiesHalfWay: one replica missed a write, another missed a trim, and one is
// unreachable when the next primary opens.
func TestH34TakeoverDiesHalfWay(t *testing.T) {
	s, n1 := onThree(t, 1)
	s.do(n1, write(X, blockSize), write(2*X, blockSize))
	s.on(1).hold(writes)
	n1.submit(write(X, blockSize))
	s.run(10 * time.Millisecond)
	s.on(1).release(writes)
	s.on(2).hold(writes)
	n1.submit(trim(2*X, blockSize))
	s.run(10 * time.Millisecond)
	s.server.kill()
	s.on(1).hold(repairs)
	n2 := s.goesTo(s.net.servers[1], n1)
	s.run(3 * time.Second)
	s.net.servers[1].kill()
	s.on(2).release(writes)
	s.restart()
	n3 := s.goesTo(s.net.servers[2], n2)
	s.until("a primary serves", func() bool { return n3.pick(nil) != nil })
	s.do(n3, read(X, blockSize), read(2*X, blockSize))
	s.on(1).release(repairs)
	s.net.servers[1].start()
	s.verify(n3)
	s.unbroken(n3, 1)
	s.same()
}

// TestH36EverythingKilledHostsStayUp starts the servers in another order each time.
func TestH36EverythingKilledHostsStayUp(t *testing.T) {
	for _, order := range [][]int{{0, 1, 2}, {2, 1, 0}, {1, 2, 0}} {
		s, n1 := onThree(t, 1)
		var all []*call
		for i := range int64(20) {
			all = append(all, n1.submit(write(i*blockSize, blockSize)))
		}
		s.run(300 * time.Microsecond)
		for _, o := range s.net.servers {
			o.kill()
		}
		for _, i := range order {
			s.run(500 * time.Millisecond)
			s.net.servers[i].start()
		}
		s.done(all...)
		s.verify(n1)
		s.unbroken(n1, 1)
		s.same()
	}
}

// TestH37KeptCopyDiesEarly: all servers lose power, so unflushed writes may be lost everywhere.
// Every reachable replica stays marked in, so each can replace the reconciliation source. An
// unreachable replica is marked out, and is never chosen when that source fails.
func TestH37KeptCopyDiesEarly(t *testing.T) {
	lost := func(t *testing.T) (s *sim, n1 *device) { // until the moment before the next device is served
		s, n1 = onThree(t, 1)
		s.do(n1, write(X, blockSize), write(2*X, blockSize))
		s.blackout()
		n1.connect()
		s.until("the cache epoch rises", func() bool { return s.epoch() == 2 })
		s.broken(n1, block.ErrCacheLost)
		s.learn()
		n1.end()
		return s, n1
	}
	t.Run("before anything is served", func(t *testing.T) {
		s, n1 := lost(t)
		s.server.cutPower()
		s.turned = s.net.servers[1]
		n2 := s.stage(s.view().Attachment(s.id, n1.node))
		s.do(n2, read(X, blockSize), read(2*X, blockSize), write(X, blockSize), flush())
		s.restart()
		s.unbroken(n2, 2)
		s.same()
	})
	t.Run("out of sight with its primary", func(t *testing.T) {
		s, n1 := lost(t)
		s.server.loseSight()
		s.net.isolate(s.server)
		n2 := s.stage(s.view().Attachment(s.id, n1.node))
		s.keepsReading(n2, s.server, X)
		s.run(100 * time.Millisecond)
		n3 := s.goesTo(s.net.servers[1], n2)
		w := n3.submit(write(X, blockSize))
		s.within(10*time.Second, "the next primary serves", func() bool { return w.done })
		s.run(10 * time.Second)
		s.server.seeAgain()
		s.net.join(s.server)
		s.shows(n3, w)
		s.unbroken(n3, 2)
		s.same()
	})
	t.Run("after something was served by it alone", func(t *testing.T) {
		s, n1 := onThree(t, 1)
		s.do(n1, write(X, blockSize))
		s.on(1).missing, s.on(2).missing = true, true
		s.blackout()
		n1 = s.afresh(n1)
		w := write(X, blockSize)
		s.do(n1, w, flush())
		s.server.kill()
		for _, o := range s.net.servers[1:] {
			o.host.disks[0].missing = false
			o.kill()
			o.start()
		}
		n2 := s.goesTo(s.net.servers[1], n1)
		r := n2.submit(read(X, blockSize))
		s.waits(30*time.Second, r)
		s.restart()
		s.done(r)
		s.shows(n2, w)
		s.unbroken(n2, 2)
		s.same()
	})
}

// A replica reboots while the metadata service is down. Just as that returns, the intact replica is
// sealed again to switch its checksums. The takeover must wait for it.
func TestTakeoverWaitsForAReplicaThatWasJustLive(t *testing.T) {
	s := start(t, 1, setup{replicas: 2, patient: true})
	n1 := s.device("n1")
	s.do(n1, write(0, blockSize))
	s.control.down = true
	other := s.on(1).host.server
	other.cutPower()
	w := n1.submit(write(blockSize, blockSize))
	s.run(time.Second)
	other.start()
	s.run(10 * time.Second)
	s.switchChecksums(false)
	s.control.down = false
	s.done(w)
	s.unbroken(n1, 1)
}
