package sim

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
)

const (
	trickling = 2 << 10   // bytes a second
	slowLink  = 128 << 10 // a whole extent takes two seconds, and the client's writes fit easily
	// longestDelay is the two seconds, plus the delays that the simulator gives a healthy request.
	longestDelay = 2*time.Second + 300*time.Millisecond
)

// watchDelays fails the run when a request has waited for longestDelay. It stops when a link to the
// node carries a sync, which the primary sends to a replica that is about to be required.
func (s *sim) watchDelays(dev func() *device, slow *server) {
	since := map[*call]time.Duration{}
	var watch func()
	watch = func() {
		if slices.ContainsFunc(s.primary().links, func(l *link) bool { return l.to == slow && l.synced }) {
			return
		}
		for _, k := range dev().pending {
			if _, known := since[k]; !known {
				since[k] = s.now
			}
			if s.now-since[k] > longestDelay {
				s.failf("%s waits for a replica that is not required", k)
			}
		}
		s.after(20*time.Millisecond, watch)
	}
	watch()
}

// fillGroup writes all of an extent group.
func (s *sim) fillGroup(d *device, group int64) {
	for off := group * groupSize; off < (group+1)*groupSize; off += bulk {
		s.do(d, write(off, bulk))
	}
}

// keepBusy reads, writes, trims and flushes in the first bytes of the volume until stop is called.
func (s *sim) keepBusy(d *device, bytes int64) (stop func()) {
	stopped := false
	var next func()
	next = func() {
		off := s.rand.Int64N(bytes/blockSize) * blockSize
		if !stopped {
			k := d.submit(oneOf(s.rand, read(off, blockSize), write(off, blockSize), trim(off, blockSize), flush()))
			k.then = func() { s.after(100*time.Millisecond, next) }
		}
	}
	next()
	return func() {
		stopped = true
		s.until("the requests end", func() bool { return len(d.pending) == 0 })
	}
}

// behindSlowLink returns a volume whose third replica begins to resync an extent group.
func behindSlowLink(t *testing.T, c setup, rate int64) (s *sim, n1 *device, out *disk) {
	c.replicas, c.patient = 3, true
	s = start(t, 1, c)
	n1, out = s.device("n1"), s.on(2)
	s.do(n1, write(0, blockSize), flush())
	s.away(n1, out, 1)
	s.fillGroup(n1, 0)
	s.net.trickle(out.host.server, rate)
	out.host.server.start()
	s.catchesUp(out)
	s.watchDelays(func() *device { return n1 }, out.host.server)
	return s, n1, out
}

func (s *sim) resyncLeft(d *disk) (left int64) {
	for _, m := range s.status().Replicas {
		if m.Disk == d.id {
			left = m.Left
		}
	}
	return left
}

func TestTricklingResyncDelaysNoRequest(t *testing.T) {
	for name, k := range map[string]func() *call{
		"a read behind a step": func() *call { return read(0, blockSize) },
		"a write elsewhere":    func() *call { return write(groupSize-blockSize, blockSize).withFUA() },
		"an allocation":        func() *call { return write(groupSize, blockSize) },
	} {
		for _, unchecked := range []bool{false, true} {
			t.Run(fmt.Sprint(name, ", unchecked ", unchecked), func(t *testing.T) {
				s, n1, out := behindSlowLink(t, setup{unchecked: unchecked}, trickling)
				if s.run(10 * time.Second); s.resyncLeft(out) != groupSize {
					t.Errorf("%d bytes are left before the first step has ended", s.resyncLeft(out))
				}
				for range 20 {
					s.do(n1, k())
					if st := s.status(); !strings.Contains(st.Problem, "paused") || strings.Contains(st.Remedy, "No action") {
						s.failf("the status: %s %s", st.Problem, st.Remedy)
					}
					s.run(5 * time.Second)
				}
				s.net.join(out.host.server)
				s.same()
				s.unbroken(n1, 1)
			})
		}
	}
}

func TestSnapshotBesideATricklingResync(t *testing.T) {
	s, n1, _ := behindSlowLink(t, setup{}, trickling)
	s.run(10 * time.Second)
	o := s.clone("snapshot", true)
	for end := s.now + time.Minute; o.pending(); s.run(100 * time.Millisecond) {
		if s.do(n1, trim(groupSize, blockSize)); s.now > end {
			s.failf("the snapshot is not taken")
		}
	}
}

func TestResyncOverASlowLinkFinishes(t *testing.T) {
	s, n1, out := behindSlowLink(t, setup{}, slowLink)
	stop := s.keepBusy(n1, groupSize)
	s.until("a pause", func() bool { return strings.Contains(s.status().Problem, "paused") })
	s.within(3*groupSize/slowLink*time.Second, "the mark-in", func() bool { return s.isIn(out) })
	stop()
	if err := s.alike(); err != nil {
		t.Error(err)
	}
	s.same()
}

// towardsSlowLink returns a volume of two extent groups, which begin to move to a fourth node.
func towardsSlowLink(t *testing.T, c setup) (s *sim, n1 *device, from, to *disk) {
	c.nodes, c.replicas, c.patient = 4, 3, true
	s = start(t, 1, c)
	n1, from, to = s.device("n1"), s.on(2), s.on(3)
	for group := range int64(2) {
		s.allocate(n1, block.GroupIndex(group), s.on(0), s.on(1), from)
		s.fillGroup(n1, group)
	}
	s.net.trickle(to.host.server, slowLink)
	s.drain(from)
	return s, n1, from, to
}

// Every few seconds, a burst pauses the copy. It would never end if it began again each time.
func TestPausedCopiesKeepTheirProgress(t *testing.T) {
	finishes := func(s *sim, n1 *device, done func() bool) {
		for end := s.now + 15*time.Minute; !done(); s.run(8 * time.Second) {
			if s.do(n1, write(0, bulk+blockSize)); s.now > end {
				s.failf("the copy does not finish")
			}
		}
		if err := s.alike(); err != nil {
			s.failf("%v", err)
		}
	}
	t.Run("move", func(t *testing.T) {
		s, n1, _, to := towardsSlowLink(t, setup{})
		s.watchDelays(func() *device { return n1 }, to.host.server)
		finishes(s, n1, func() bool { return s.hasGroups(to.id.String()) })
	})
	t.Run("resync", func(t *testing.T) {
		s, n1, out := behindSlowLink(t, setup{}, slowLink)
		finishes(s, n1, func() bool { return s.isIn(out) })
	})
}

// What a paused target has missed is copied again, unless it has to start from the beginning.
func TestChangesDuringAPause(t *testing.T) {
	changes := map[string]func(s *sim, n1 *device, slow *disk){
		"a write": func(s *sim, n1 *device, _ *disk) { s.do(n1, write(blockSize, blockSize)) },
		"a trim":  func(s *sim, n1 *device, _ *disk) { s.do(n1, trim(0, bulk)) },
		"a power cut": func(_ *sim, _ *device, slow *disk) {
			slow.host.server.cutPower()
			slow.host.server.start()
		},
	}
	for name, change := range changes {
		pause := func(s *sim, n1 *device, slow *disk) {
			s.run(20 * time.Second)
			s.net.trickle(slow.host.server, trickling)
			s.do(n1, write(bulk, 2*blockSize))
			if st := s.status(); !strings.Contains(st.Problem, "paused") {
				s.failf("the status: %s", st.Problem)
			}
			s.net.join(slow.host.server)
			change(s, n1, slow)
		}
		t.Run(name+" in a resync", func(t *testing.T) {
			s, n1, out := behindSlowLink(t, setup{}, slowLink)
			pause(s, n1, out)
			s.joins(out)
			if err := s.alike(); err != nil {
				t.Error(err)
			}
		})
		t.Run(name+" in a move", func(t *testing.T) {
			s, n1, from, to := towardsSlowLink(t, setup{})
			pause(s, n1, to)
			s.emptied(from)
			if err := s.alike(); err != nil {
				t.Error(err)
			}
			s.settled()
		})
	}
}

// The target is in sync for the first extent group, so every FLUSH waits behind the steps of the second.
func TestPausedMoveKeepsItsHostIn(t *testing.T) {
	s, n1, from, to := towardsSlowLink(t, setup{})
	s.until("the first group has moved", func() bool { return s.hasGroups(to.id.String()) })
	s.run(5 * time.Second)
	s.net.trickle(to.host.server, trickling)
	s.run(5 * time.Second)
	f := n1.submit(flush())
	s.within(3*time.Second, "a FLUSH", func() bool { return f.done }) // the host is sealed again over that link
	s.net.join(to.host.server)
	s.emptied(from)
	s.undisturbed(n1, n1.name.session)
	s.settled()
}

// The target is in sync for the first extent group, and its disk alone is overloaded.
func TestMoveToAnOverloadedDiskPausesOnce(t *testing.T) {
	s, n1, from, to := towardsSlowLink(t, setup{})
	s.until("the first group has moved", func() bool { return s.hasGroups(to.id.String()) })
	s.net.join(to.host.server)
	to.host.limitDisks(bulk / 64)
	links, stop := map[*link]bool{}, s.keepBusy(n1, groupSize)
	for end := s.now + 2*time.Minute; s.now < end; s.run(100 * time.Millisecond) {
		for _, l := range s.primary().links {
			if l.disk == to {
				links[l] = true
			}
		}
	}
	if len(links) > 2 {
		t.Errorf("the primary has connected to the target %d times", len(links))
	}
	stop()
	to.host.limitDisks(1 << 30)
	s.emptied(from)
	s.undisturbed(n1, n1.name.session)
}

// All disks are equally slow, so the target of the resync delays nobody.
func TestResyncUnderOverloadIsNotPaused(t *testing.T) {
	s, n1 := overloaded(t)
	out := s.on(2)
	s.away(n1, out, 8)
	s.limit(func(h *host) { h.limitDisks(bulk / 2) })
	s.flood(n1, s.now+10*time.Minute)
	s.run(20 * time.Second)
	out.host.server.start()
	s.within(5*time.Minute, "the mark-in", func() bool {
		if st := s.status(); strings.Contains(st.Problem, "paused") {
			s.failf("the status: %s", st.Problem)
		}
		return s.isIn(out)
	})
}

// TestRandomTrickling has a random workload, and a resync or move over a link whose speed changes.
func TestRandomTrickling(t *testing.T) {
	eachSeed(t, 6, func(t *testing.T, seed uint64) {
		c := randomSetup(seed, 3)
		s := start(t, seed, setup{
			nodes: 4, replicas: 3, size: 2 * groupSize, patient: true, direct: c.direct, unchecked: c.unchecked, writeThrough: c.writeThrough,
		})
		o := newOwner(s)
		o.depth = min(o.depth, 4) // a deeper queue also waits for itself
		from, slow := s.on(2), s.on(2+s.rand.IntN(2))
		for group := range block.GroupIndex(2) {
			s.allocate(o.dev, group, s.on(0), s.on(1), from)
		}
		if slow == from {
			s.away(o.dev, slow, 1)
		}
		s.fillGroup(o.dev, 0)
		end := s.now + 40*time.Second
		for at := time.Duration(0); s.now+at < end; at += s.between(time.Second, 10*time.Second) {
			s.after(at, func() { s.net.trickle(slow.host.server, oneOf[int64](s.rand, trickling, slowLink, 4*slowLink)) })
		}
		if slow == from {
			slow.host.server.start()
		} else {
			s.drain(from)
		}
		s.watchDelays(func() *device { return o.dev }, slow.host.server)
		o.overlap = false
		o.work(end)
		s.run(end - s.now)
		s.net.join(slow.host.server)
		s.settle(o)
		s.converge()
		s.atRest(o, false)
	})
}
