package sim

import (
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
)

// The hazards of replication: replicas that fail, are marked out, or are still needed.

// onThree creates a volume with a replica on each of three nodes, and allocates extent group 0.
func onThree(t *testing.T, seed uint64) (s *sim, n1 *device) {
	t.Helper()
	s = start(t, seed, setup{replicas: 3})
	n1 = s.device("n1")
	s.do(n1, write(0, blockSize), flush())
	return s, n1
}

// TestH07OneOrderOnAllMembers also covers B106: each replica has its own, varying latency.
func TestH07OneOrderOnAllMembers(t *testing.T) {
	s, n1 := onThree(t, 7)
	s.net.slowDown(s.on(1).host.server, 20*time.Millisecond)
	s.net.slowDown(s.on(2).host.server, 100*time.Millisecond)
	for round := range 20 {
		var all []*call
		for i := range 24 {
			off, length := X+int64(i%5)*blockSize/2, int64(1+i%3)*blockSize
			k := []*call{write(off, length), trim(off, length), zero(off, length)}[(round+i)%3]
			all = append(all, n1.submitOn(k, n1.socks[i%4]))
		}
		if round == 10 {
			s.killed()
		}
		s.done(all...)
	}
	s.unbroken(n1, 1)
	s.same()
}

func TestH08ReadAndUnacknowledgedWrite(t *testing.T) {
	s, n1 := onThree(t, 1)
	s.on(1).hold(writes)
	w := n1.submitOn(write(X, blockSize), n1.socks[0]) // lands on the others
	r := n1.submitOn(read(X, blockSize), n1.socks[0])
	s.waits(time.Second, w, r)
	s.killed()
	s.on(1).release(writes)
	s.done(w, r)
	s.shows(n1, w)
	s.unbroken(n1, 1)
	s.same()
}

// TestH08ReadAndPowerCut: with write-through, a power cut must not undo data that a reader saw,
// because no client would be told.
func TestH08ReadAndPowerCut(t *testing.T) {
	t.Run("of a write undone for want of space", func(t *testing.T) {
		for seed := range uint64(20) {
			s := start(t, seed, setup{replicas: 2, nodes: 2, writeThrough: true, errorOnFull: true})
			n1 := s.device("n1")
			before := write(X, blockSize)
			s.do(n1, before)
			s.on(int(seed % 2)).arm("write head.img #1 enospc")
			w := n1.submit(write(X, blockSize))
			s.until("an answer", func() bool { return w.done })
			if !errors.Is(w.err, block.ErrNoSpace) {
				t.Fatalf("answered with %v", w.err)
			}
			s.shows(n1, before)
			s.blackout()
			s.shows(n1, before)
			if n1.broken != nil || s.epoch() != 1 {
				t.Fatalf("cache epoch %d, device: %v", s.epoch(), n1.broken)
			}
		}
	})
	for _, replicas := range []int{1, 3} {
		t.Run(fmt.Sprintf("of a write whose client left, %d copies", replicas), func(t *testing.T) {
			s := start(t, 1, setup{replicas: replicas, writeThrough: true})
			a, err := s.attach("n1")
			testkit.Check(t, err)
			n1 := s.stage(a)
			s.connected(n1)
			s.do(n1, write(X, blockSize))
			s.disk(0).hold(syncs)
			s.waits(100*time.Millisecond, n1.submit(write(X, blockSize)))
			s.detach(a.Id)
			s.until("the detach", func() bool { return !s.attached(a.Id) })
			n1.end()
			n2 := s.device("n2")
			r := n2.submit(read(X, blockSize))
			s.waits(time.Second, r)
			s.disk(0).release(syncs)
			s.done(r)
			s.blackout()
			s.do(n2, read(X, blockSize))
			s.unbroken(n2, 1)
		})
	}
}

func TestH11RewriteAfterReadError(t *testing.T) {
	s, n1 := onThree(t, 1)
	w1 := write(X, blockSize)
	s.do(n1, w1)
	s.disk(0).arm("read head.img #1 eio")
	r := n1.submit(read(X, blockSize))
	w2 := n1.submit(write(X, blockSize))
	s.done(r, w2)
	s.shows(n1, w2)
	s.unbroken(n1, 1)
	s.same()
}

func TestH17FlushAndAFailingMember(t *testing.T) {
	for _, c := range []struct {
		name string
		fail func(s *sim, b *disk)
	}{
		{"B118: its sync fails once", func(_ *sim, b *disk) { b.failSync() }},
		{"it loses power", func(s *sim, b *disk) { b.hold(syncs); s.run(time.Second); b.host.server.cutPower() }},
		{"it is cut off", func(s *sim, b *disk) { s.net.isolate(b.host.server) }},
	} {
		t.Run(c.name, func(t *testing.T) {
			s, n1 := onThree(t, 1)
			b := s.on(1)
			w := write(X, blockSize)
			s.do(n1, w)
			f := flush()
			out := false
			f.then = func() { out = !s.isIn(b) }
			s.after(time.Millisecond, func() { n1.submit(f) })
			c.fail(s, b)
			s.until("the flush", func() bool { return f.done })
			if !out {
				t.Fatal("answered before the member that failed was out")
			}
			b.release(syncs)
			b.host.server.start()
			s.net.join(b.host.server)
			s.shows(n1, w)
			s.unbroken(n1, 1)
			s.same()
		})
	}
	t.Run("a joiner fails", func(t *testing.T) {
		s, n1 := onThree(t, 1)
		c := s.on(2)
		s.away(n1, c, 50)
		c.hold(syncs)
		c.host.server.start()
		s.until("its last sync", func() bool { return len(c.held[syncs]) > 0 })
		f := n1.submit(flush())
		s.run(10 * time.Millisecond)
		c.host.server.cutPower()
		s.within(5*time.Second, "the flush", func() bool { return f.done })
		c.release(syncs)
		c.host.server.start()
		s.same()
		s.unbroken(n1, 1)
	})
}

// away takes a node down and writes the given number of blocks without it.
func (s *sim) away(d *device, c *disk, blocks int) {
	s.t.Helper()
	c.host.server.kill()
	for i := range blocks {
		s.do(d, write(int64(i)*16*blockSize%s.size, blockSize))
	}
	s.leaves(c)
}

func TestH20SlowSyncIsNotDeath(t *testing.T) {
	s, n1 := onThree(t, 1)
	s.do(n1, write(X, blockSize))
	for i := range 3 {
		s.on(i).hold(syncs)
	}
	f := n1.submit(flush())
	s.waits(5*time.Second, f)
	for i := range 3 {
		if !s.isIn(s.on(i)) {
			t.Fatalf("disk %d is out because all are slow", s.on(i).n)
		}
		s.on(i).release(syncs)
	}
	s.done(f)
	s.unbroken(n1, 1)
}

func TestH30LinkBreaksInService(t *testing.T) {
	s, n1 := onThree(t, 1)
	b := s.on(1)
	b.holdNext(writes)
	w1 := n1.submit(write(X, blockSize))
	s.until("w1 hangs", func() bool { return len(b.held[writes]) == 1 })
	for _, l := range slices.Clone(s.server.links) {
		if l.disk == b {
			l.fail("test")
		}
	}
	s.done(w1)
	w2 := write(X, blockSize)
	s.do(n1, w2)
	b.release(writes) // what came over the old link
	s.run(time.Minute)
	s.shows(n1, w2)
	s.unbroken(n1, 1)
	s.same()
}

func TestH31MemberOfThreeBlinks(t *testing.T) {
	s, n1 := onThree(t, 1)
	c := s.on(2)
	s.do(n1, write(X, blockSize)) // not flushed
	w := n1.submit(write(2*X, blockSize))
	c.host.server.cutPower()
	c.host.server.start()
	s.done(w, n1.submit(flush()))
	s.unbroken(n1, 1)
	s.same()
}

// TestH42OutBeforeAcknowledged is B112 as well, where one write takes one replica too long.
func TestH42OutBeforeAcknowledged(t *testing.T) {
	for f := range fates {
		for _, how := range []string{"cut off", "late once"} {
			t.Run(f.String()+", "+how, func(t *testing.T) { outBeforeAcknowledged(t, f, how == "late once") })
		}
	}
}

func outBeforeAcknowledged(t *testing.T, f fate, late bool) {
	s, n1 := onThree(t, 1)
	c := s.on(2)
	n1.timeout = time.Minute // or a resend could arrive after the resync
	s.control.next("mark-out", f, f)
	if late {
		c.holdNext(writes)
	} else {
		s.net.isolate(c.host.server)
	}
	w := write(X, blockSize)
	w.then = func() {
		if s.isIn(c) {
			s.failf("acknowledged while a member that lacks it counts")
		}
		s.server.kill()
	}
	s.do(n1, w)
	s.net.join(c.host.server)
	s.restart()
	s.shows(n1, w)
	c.release(writes)
	s.shows(n1, w)
	s.unbroken(n1, 1)
	s.same()
}

// TestH51RemovalCountsPerRun: extent group 0 is on disks A B C, group 2 on A D C. With D out, C is
// needed, although group 0 could spare it.
func TestH51RemovalCountsPerRun(t *testing.T) {
	s := start(t, 1, setup{replicas: 3, disks: 2, size: 4 * groupSize})
	n1 := s.device("n1")
	a, b, c, d := s.on(0), s.on(1), s.on(2), s.on(1).host.disks[1]
	s.allocate(n1, 0, a, b, c)
	s.allocate(n1, 2, a, d, c)
	d.missing = true
	d.host.server.kill()
	d.host.server.start()
	s.do(n1, write(2*groupSize, blockSize), write(0, blockSize))
	s.leaves(d)
	s.joins(b)
	c.hold(writes)
	w := n1.submit(write(0, blockSize))
	s.waits(6*time.Second, w)
	if !s.isIn(c) {
		t.Fatal("run 2 is left with one copy")
	}
	c.release(writes)
	s.done(w)
	d.missing = false
	s.same()
	s.unbroken(n1, 1)
}

// TestH67NoSpaceOnOneOfThree: no replica is marked out for lack of space while the others are nearly
// full too.
func TestH67NoSpaceOnOneOfThree(t *testing.T) {
	for _, rule := range []string{"write head.img #1 enospc", "write head.img #1 enospc short=8192"} {
		for _, node := range []int{0, 1} {
			for _, failing := range []bool{false, true} {
				t.Run(fmt.Sprintf("%s on node %d, on-full error %t", rule, node, failing), func(t *testing.T) {
					s := start(t, 1, setup{replicas: 3, errorOnFull: failing})
					n1 := s.device("n1")
					s.do(n1, write(X, 4*blockSize))
					for _, d := range s.holders(0) {
						d.crowd()
					}
					s.run(reportEvery)
					w := n1.submit(write(X, 4*blockSize))
					s.on(node).arm(rule)
					s.until("an answer", func() bool { return w.done })
					if failing != errors.Is(w.err, block.ErrNoSpace) {
						t.Fatalf("answered with %v", w.err)
					}
					s.verify(n1)
					if !s.whole() || n1.broken != nil || s.epoch() != 1 {
						t.Fatal("want of space put a member out")
					}
					s.same()
				})
			}
		}
	}
}

// onDifferentDisks puts extent group 0 on disks a and b, and group 2 on b and c. The server of disk
// a serves n1.
func onDifferentDisks(t *testing.T) (s *sim, n1 *device, a, b, c *disk) {
	t.Helper()
	s = start(t, 1, setup{replicas: 2, nodes: 3, size: 4 * groupSize})
	n1 = s.device("n1")
	a, b, c = s.on(0), s.on(1), s.on(2)
	s.allocate(n1, 0, a, b)
	s.allocate(n1, 2, b, c)
	s.run(time.Minute)
	return s, n1, a, b, c
}

// TestH88TwoRunsOneDisk: extent group 0 is on A B, group 2 on B C. All lose power, C stays down,
// and then B dies. B has the only in-sync replica of group 2, so it stays marked in for all its
// groups: writes to group 0 wait for it too, but reads do not.
func TestH88TwoRunsOneDisk(t *testing.T) {
	s, n1, _, b, c := onDifferentDisks(t)
	s.blackout()
	c.host.server.kill()
	w0, w2 := write(0, blockSize), write(2*groupSize, blockSize)
	s.do(n1, w0, w2)
	b.host.server.kill()
	s.run(block.LeaseTime) // until its read lease expires
	s.shows(n1, w0)
	waiting := []*call{
		n1.submit(write(0, blockSize)), n1.submit(read(2*groupSize, blockSize)), n1.submit(write(2*groupSize, blockSize)),
	}
	s.waits(20*time.Second, waiting...)
	c.host.server.start() // it lacks w2
	s.waits(20*time.Second, waiting...)
	b.host.server.start()
	s.done(waiting...)
	w0 = write(0, blockSize)
	s.do(n1, w0)
	s.shows(n1, w0)
	s.unbroken(n1, 1)
	s.same()
}

// TestH95BitmapOfAStranger: the previous primary's write w reached only A. The next primary starts
// with C, and marks B out once it reaches A. When B returns it lacks w as well as the newer writes,
// and A's dirty bits record w.
func TestH95BitmapOfAStranger(t *testing.T) {
	s, n1, a, b, c := onDifferentDisks(t)
	b.hold(writes)
	w := n1.submit(write(X, blockSize))
	s.waits(10*time.Millisecond, w)
	a.host.server.kill()
	b.host.server.kill()
	n2 := s.goesTo(c.host.server, n1)
	w2 := n2.submit(write(2*groupSize, blockSize))
	s.waits(20*time.Second, w2)
	if !s.isIn(b) {
		t.Fatal("B is out, and nobody has seen the other copy of run 0")
	}
	a.host.server.start()
	s.done(w2, n2.submit(write(2*X, blockSize)))
	if s.isIn(b) {
		t.Fatal("nobody waited for B, and it counts")
	}
	b.release(writes)
	b.host.server.start()
	s.same()
	s.unbroken(n2, 1)
}

// TestH41PrimaryIsTheSickOne: the primary reaches no other replica and tries to mark them out, but
// the metadata service reaches them all. After it resigns, its successor has every acknowledged
// write.
func TestH41PrimaryIsTheSickOne(t *testing.T) {
	s, n1 := onThree(t, 1)
	w1 := write(X, blockSize)
	s.do(n1, w1)
	sick := s.server
	s.net.isolate(sick)
	w2 := n1.submit(write(2*X, blockSize)) // reaches its local replica
	s.waits(20*time.Second, w2)
	if n := s.complete(); n < 2 {
		t.Fatalf("%d members are left by the word of a primary that is cut off", n)
	}
	s.resigns(sick)
	s.within(5*time.Second, "the next primary goes on", func() bool { return w2.done })
	s.shows(n1, w1)
	s.shows(n1, w2)
	s.net.join(sick)
	s.unbroken(n1, 1)
	s.same()
}

func TestH96RefusedAndRepeated(t *testing.T) {
	s, n1 := onThree(t, 1)
	s.control.delay = 3 * time.Second
	s.control.next("mark-out", late, answered, late)
	s.net.isolate(s.server) // the primary is the sick one
	w := n1.submit(write(X, blockSize))
	s.waits(20*time.Second, w)
	if n := s.complete(); n < 2 {
		t.Fatalf("%d members are left", n)
	}
	s.net.join(s.server)
	s.done(w)
	s.unbroken(n1, 1)
	s.same()
}

func TestH97RestartsAtTheMinimum(t *testing.T) {
	s, n1 := onThree(t, 1)
	b, c := s.on(1), s.on(2)
	s.away(n1, c, 1)
	g := s.status().Generation
	for range 5 {
		w := n1.submit(write(X, blockSize))
		b.host.server.kill()
		b.host.server.start()
		s.done(w, n1.submit(flush()))
		s.joins(b)
		s.run(time.Minute)
	}
	if s.status().Generation != g {
		t.Fatal("the primary moved")
	}
	c.host.server.start()
	s.unbroken(n1, 1)
	s.same()
}

// TestH35LostAgainWhileOneIsAway: the primary and its replica are partitioned and lose unflushed
// writes. A replica that later returns intact still has them.
func TestH35LostAgainWhileOneIsAway(t *testing.T) {
	for seed := range uint64(6) {
		s, n1 := onThree(t, seed)
		s.do(n1, write(X, blockSize))
		s.do(n1, flush())
		s.do(n1, write(X, blockSize))
		s.net.isolate(s.on(0).host.server)
		n1.submit(write(2*X, blockSize))
		s.run(3 * time.Second)
		s.disk(0).failSync()
		s.run(50 * time.Second)
		s.net.join(s.on(0).host.server)
		s.learn()
		s.same()
	}
}

// TestH67PrimaryDiesInTheUndo: the next primary does not copy an unacknowledged write to a full
// disk.
func TestH67PrimaryDiesInTheUndo(t *testing.T) {
	for seed := range uint64(6) {
		s := start(t, seed, setup{replicas: 2, nodes: 2, errorOnFull: true})
		n1 := s.device("n1")
		s.do(n1, write(0, blockSize), flush())
		s.on(1).leave(0)
		s.disk(0).hold(repairs)
		w := n1.submit(write(X, blockSize))
		s.run(time.Second)
		s.killed()
		s.disk(0).release(repairs)
		r := n1.submit(read(X, blockSize))
		s.until("the answers", func() bool { return w.done && r.done })
		if !errors.Is(w.err, block.ErrNoSpace) || r.err != nil {
			t.Fatalf("write: %v, read: %v", w.err, r.err)
		}
		s.on(1).roomAgain()
		s.same()
	}
}
