package sim

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
)

// The hazards of resync: writes that a replica missed, and writes that arrive while it resyncs.

func TestH35DirtyBitsTellTheDifference(t *testing.T) {
	for _, end := range []string{"kill", "power"} {
		for _, marked := range []bool{false, true} {
			t.Run(fmt.Sprintf("%s, marked before %t", end, marked), func(t *testing.T) {
				s, n1 := onThree(t, 1)
				if marked {
					s.do(n1, write(X, blockSize))
				}
				s.same() // equal and unmarked, or marked
				c := s.on(2)
				s.net.isolate(c.host.server)
				w := write(X, blockSize)
				s.do(n1, w, flush())
				s.run(time.Minute)
				if end == "kill" {
					s.killed()
				} else {
					s.powerCut()
				}
				s.do(n1, read(0, blockSize))
				s.net.join(c.host.server)
				s.same()
				s.shows(n1, w)
				s.unbroken(n1, 1)
			})
		}
	}
}

// TestH44JoinerBetweenFlushAndCommit tries every outcome of the command that marks the replica in.
func TestH44JoinerBetweenFlushAndCommit(t *testing.T) {
	for f := range fates {
		t.Run(f.String(), func(t *testing.T) {
			s, n1 := onThree(t, 1)
			c := s.on(2)
			s.away(n1, c, 20)
			s.control.next("mark-in", f, f)
			c.host.server.start()
			s.until("the command is under way", func() bool { return len(s.control.fates["mark-in"]) == 1 })
			w := write(X, blockSize)
			s.do(n1, w, flush())
			s.do(n1, flush())
			in := s.isIn(c)
			s.blackout()
			if in { // then it alone is enough
				s.disk(0).missing, s.on(1).missing = true, true
				s.killed()
				s.on(1).host.server.kill()
				s.on(1).host.server.start()
			}
			n1.connect()
			s.back(n1)
			if n1.broken != nil {
				n1 = s.afresh(n1)
			}
			s.shows(n1, w)
			s.disk(0).missing, s.on(1).missing = false, false
			s.same()
		})
	}
}

// TestH45CopiesAndWritesInAnyOrder also covers B107: a resync does not bring back data that is
// trimmed or zeroed meanwhile.
func TestH45CopiesAndWritesInAnyOrder(t *testing.T) {
	for seed := range uint64(10) {
		s, n1 := onThree(t, 1+seed)
		c := s.on(2)
		s.away(n1, c, 60)
		c.hold(repairs)
		c.host.server.start()
		s.until("a copy is on its way", func() bool { return len(c.held[repairs]) > 0 })
		var all []*call
		for i := range int64(60) { // before, during and after the copy of each block
			off := i * 16 * blockSize % s.size
			all = append(all, n1.submit([]*call{write(off, blockSize), trim(off, 2*blockSize), zero(off, 3*blockSize)}[i%3]))
		}
		s.run(s.between(0, 1500*time.Millisecond))
		if seed%2 == 0 {
			c.release(repairs)
		} else { // the attempt ends, and its copies arrive after newer data
			s.net.isolate(c.host.server)
			s.done(all...)
			s.net.join(c.host.server)
			s.do(n1, write(0, blockSize), write(16*blockSize, blockSize))
			c.release(repairs)
		}
		s.done(all...)
		s.unbroken(n1, 1)
		s.same()
	}
}

func TestH46JoinerRestarts(t *testing.T) {
	for _, end := range []string{"kill", "power"} {
		t.Run(end, func(t *testing.T) {
			s, n1 := onThree(t, 1)
			c := s.on(2)
			s.away(n1, c, 100)
			c.host.server.start()
			s.until("half is copied", func() bool { return s.status().Copied > 50*blockSize })
			if end == "kill" {
				c.host.server.kill()
			} else {
				c.host.server.cutPower()
			}
			if s.isIn(c) {
				t.Fatal("it counts with half of the data")
			}
			c.host.server.start()
			s.same()
			s.unbroken(n1, 1)
		})
	}
}

func TestH47JoinAbandoned(t *testing.T) {
	for _, c := range []struct {
		name string
		what func(s *sim)
	}{
		{"the primary dies", func(s *sim) { s.killed() }},
		{"the source loses power", func(s *sim) { s.powerCut() }},
		{"another source dies", func(s *sim) { s.on(1).host.server.kill(); s.on(1).host.server.start() }},
		{"B121: a block of the source is unreadable", func(s *sim) { s.disk(0).arm("read head.img #1 eio") }},
	} {
		t.Run(c.name, func(t *testing.T) {
			s, n1 := onThree(t, 1)
			s.away(n1, s.on(2), 100)
			s.on(2).host.server.start()
			s.catchesUp(s.on(2))
			w := write(groupSize-blockSize, blockSize) // mirrored to the resyncing replica
			s.do(n1, w)
			c.what(s)
			s.shows(n1, w)
			s.same()
			s.unbroken(n1, 1)
		})
	}
}

// TestH48AdmittedThenCrash: a replica loses power right after it is marked in, and then all others
// fail.
func TestH48AdmittedThenCrash(t *testing.T) {
	s, n1 := onThree(t, 1)
	c := s.on(2)
	s.away(n1, c, 20)
	w := write(X, blockSize)
	s.do(n1, w)
	s.do(n1, flush())
	c.host.server.start()
	s.joins(c)
	s.disk(0).missing, s.on(1).missing = true, true
	s.blackout()
	n1.connect()
	s.back(n1)
	if n1.broken != nil { // for what was written and not marked as flushed yet
		n1 = s.afresh(n1)
	}
	s.shows(n1, w)
	s.disk(0).missing, s.on(1).missing = false, false
	s.same()
}

// TestH49HolesOverOldBytes: the returning replica has old data in a range that the others trimmed.
func TestH49HolesOverOldBytes(t *testing.T) {
	for _, length := range []int64{blockSize, block.DigestBlock, groupSize} {
		t.Run(fmt.Sprint(length, " bytes"), func(t *testing.T) {
			s, n1 := onThree(t, 1)
			for off := int64(0); off < groupSize; off += 256 << 10 {
				s.do(n1, write(off, 256<<10))
			}
			s.same()
			c := s.on(2)
			c.host.server.kill()
			s.do(n1, trim(0, length))
			s.leaves(c)
			c.host.server.start()
			s.same()
			s.unbroken(n1, 1)
		})
	}
}

// TestH50AllocationsThatAReplicaMissed: an extent group is allocated while a disk is unreachable, and
// that disk fails halfway through resyncing it.
func TestH50AllocationsThatAReplicaMissed(t *testing.T) {
	s, n1 := onThree(t, 1)
	c := s.on(2)
	s.away(n1, c, 1)
	w := write(groupSize+X, blockSize)
	s.do(n1, w, write(groupSize, blockSize))
	for range 3 {
		c.host.server.start()
		s.catchesUp(c)
		s.do(n1, write(X, blockSize), read(groupSize+X, blockSize))
		c.host.server.cutPower()
		s.do(n1, write(X, blockSize), flush())
	}
	c.host.server.start()
	s.same()
	s.shows(n1, w)
	s.unbroken(n1, 1)
}

func TestH52LeaverComesBack(t *testing.T) {
	t.Run("it reboots while it is out", func(t *testing.T) {
		s, n1 := onThree(t, 1)
		c := s.on(2)
		s.same()
		w := write(X, blockSize)
		s.do(n1, w) // not flushed
		s.net.isolate(c.host.server)
		s.do(n1, write(2*X, blockSize))
		s.leaves(c)
		c.host.server.cutPower()
		c.host.server.start()
		s.net.join(c.host.server)
		s.same()
		s.shows(n1, w)
		s.unbroken(n1, 1)
	})
	for _, pause := range []time.Duration{time.Second, 2 * time.Minute} {
		for _, moved := range []bool{false, true} {
			t.Run(fmt.Sprintf("after %v, another generation %t", pause, moved), func(t *testing.T) {
				const blocks = 20
				s, n1 := onThree(t, 1)
				for off := int64(0); off < s.size; off += 256 << 10 {
					s.do(n1, write(off, 256<<10))
				}
				s.same()
				c := s.on(2)
				s.away(n1, c, blocks)
				s.run(pause)
				if moved {
					s.killed()
					s.do(n1, read(0, blockSize))
				}
				before := s.status().Copied
				c.host.server.start()
				s.same()
				if n := s.status().Copied - before; n > (blocks+1)*block.DigestBlock {
					t.Fatalf("%d bytes were copied for %d blocks", n, blocks)
				}
				s.unbroken(n1, 1)
			})
		}
	}
}

// TestH53DiskFromThePast rolls a disk back several generations, so no dirty bits cover its missing
// writes.
func TestH53DiskFromThePast(t *testing.T) {
	for _, interrupted := range []string{"not interrupted", "its answer is lost", "half-way"} {
		t.Run(interrupted, func(t *testing.T) {
			s, n1 := onThree(t, 1)
			c := s.on(2)
			s.same()
			past := c.mem.Crash(0)
			s.killed()
			s.away(n1, s.on(1), 100) // any change
			s.on(1).host.server.start()
			s.same()
			c.host.server.cutPower()
			c.mem, s.net.ledger(s.id).excused = past, true
			c.hold(seals)
			c.host.server.start()
			s.until("its seal", func() bool { return len(c.held[seals]) > 0 })
			if interrupted == "its answer is lost" {
				for _, l := range slices.Clone(s.server.links) {
					l.mute = l.mute || l.disk == c
				}
			}
			copied := s.status().Copied
			c.release(seals)
			if interrupted == "half-way" {
				s.until("some of it is copied", func() bool { return s.status().Copied > copied })
				c.host.server.cutPower()
				c.host.server.start()
			}
			s.same()
			s.unbroken(n1, 1)
		})
	}
}

// TestH53FromThePastAtAnOpen: the rolled-back disk is local and still marked in, and the primary
// that detects it dies before reporting it.
func TestH53FromThePastAtAnOpen(t *testing.T) {
	for _, through := range []bool{false, true} {
		for _, alone := range []bool{false, true} {
			t.Run(fmt.Sprintf("write-through %t, alone %t", through, alone), func(t *testing.T) {
				s := start(t, 1, setup{replicas: 3, writeThrough: through})
				n1 := s.device("n1")
				s.do(n1, write(X, blockSize), flush())
				past := s.on(0).mem.Crash(0)
				s.killed()
				w := write(X, blockSize)
				s.do(n1, w, flush())
				s.same()
				s.server.cutPower()
				s.on(0).mem, s.net.ledger(s.id).excused = past, true
				s.on(1).missing, s.on(2).missing = alone, alone
				for _, n := range s.net.servers[1:] {
					n.kill()
					n.start()
				}
				s.control.next("takeover", lost)
				s.restart()
				r := n1.submit(read(X, blockSize))
				s.until("a takeover is under way", func() bool { return len(s.control.fates["takeover"]) == 0 })
				s.killed()
				if alone {
					s.waits(20*time.Second, r)
				}
				s.on(1).missing, s.on(2).missing = false, false
				s.done(r)
				s.shows(n1, w)
				s.same()
				s.unbroken(n1, 1)
			})
		}
	}
}

func TestH65AllocatedOnThreeAndNeverWritten(t *testing.T) {
	for _, how := range []string{"together", "one by one", "killed"} {
		t.Run(how, func(t *testing.T) {
			s := start(t, 1, setup{replicas: 3})
			n1 := s.device("n1")
			for i := range 3 {
				s.on(i).hold(writes) // allocated and committed, but never written
			}
			w := n1.submit(write(X, blockSize))
			s.until("the birth", func() bool { return s.status().InFlight == 1 })
			for i := range 3 {
				s.on(i).release(writes)
			}
			switch how {
			case "together":
				s.blackout()
			case "one by one":
				for _, n := range s.net.servers {
					n.cutPower()
					s.run(time.Second)
					n.start()
					s.run(10 * time.Second)
				}
			default:
				for _, n := range s.net.servers {
					n.kill()
					n.start()
				}
			}
			s.until("an answer", func() bool { return w.done || n1.broken != nil })
			if n1.broken != nil {
				t.Fatalf("nothing was ever acknowledged, yet: %v", n1.broken)
			}
			s.shows(n1, w)
			s.verify(n1)
			s.same()
		})
	}
}

func TestH66AllocationOnThreeNotCommitted(t *testing.T) {
	for _, fate := range []fate{lost, late, unanswered, unavailable} {
		for _, away := range []int{0, 1} { // nodes that miss the second attempt
			t.Run(fmt.Sprintf("%s, %d away", fate, away), func(t *testing.T) {
				s := start(t, 3, setup{replicas: 3, disks: 2, scatter: true})
				n1 := s.device("n1")
				s.control.delay = 500 * time.Millisecond
				s.control.next("commit", fate)
				w1 := n1.submit(write(X, blockSize))
				s.until("the commit is under way", func() bool { return len(s.control.fates["commit"]) == 0 })
				s.run(time.Millisecond)
				s.killed()
				if away > 0 {
					s.net.servers[2].kill()
				}
				s.done(w1)
				w2 := write(X, blockSize)
				s.do(n1, w2)
				s.run(time.Minute) // the old commit lands
				s.net.servers[2].start()
				s.shows(n1, w2)
				s.same()
				s.unbroken(n1, 1)
			})
		}
	}
}

func TestH89JoinerLateAndOutOfOrder(t *testing.T) {
	s, n1 := onThree(t, 1)
	c := s.on(2)
	s.away(n1, c, 100)
	c.host.server.start()
	s.catchesUp(c)
	c.holdNext(writes)
	w1 := n1.submit(write(X, blockSize))
	s.done(w1) // at the latest when the attempt is given up
	w2 := write(X, blockSize)
	s.do(n1, w2)
	s.run(s.between(0, 10*time.Second))
	c.release(writes)
	s.same()
	s.shows(n1, w2)
	s.unbroken(n1, 1)
}

func TestH90ChoosingRacesWithInFlight(t *testing.T) {
	s, n1 := onThree(t, 1)
	c := s.on(2)
	s.away(n1, c, 1)
	s.run(time.Minute)
	for i := range 2 {
		// Sent before the replica returns, completed after its dirty bits could have been read.
		s.on(i).hold(writes)
	}
	w := n1.submit(write(groupSize-blockSize, blockSize))
	s.until("w is in flight", func() bool { return s.status().InFlight == 1 })
	c.host.server.start()
	s.run(time.Second)
	for i := range 2 {
		s.on(i).release(writes)
	}
	s.done(w)
	s.same()
	s.shows(n1, w)
	s.unbroken(n1, 1)
}

// TestH91LookedUpNotThere: the command is applied after its sender has died, and then only the
// replica that it marked in survives.
func TestH91LookedUpNotThere(t *testing.T) {
	for _, fate := range []fate{lost, late, unanswered} {
		t.Run(fate.String(), func(t *testing.T) {
			s, n1 := onThree(t, 1)
			c := s.on(2)
			s.away(n1, c, 20)
			s.control.delay = time.Second
			s.control.next("mark-in", fate, late)
			c.host.server.start()
			s.until("the command is under way", func() bool { return len(s.control.fates["mark-in"]) == 1 })
			c.hold(writes) // from here on it would miss things
			w := n1.submit(write(X, blockSize))
			s.run(10 * time.Second)
			f := n1.submit(flush())
			s.run(20 * time.Second)
			c.release(writes)
			s.done(w, f)
			in := s.isIn(c)
			s.disk(0).missing, s.on(1).missing = true, true
			s.killed()
			s.on(1).host.server.kill()
			s.on(1).host.server.start()
			r := n1.submit(read(X, blockSize))
			if in {
				s.done(r)
				s.shows(n1, w)
			} else {
				s.waits(20*time.Second, r)
			}
			s.disk(0).missing, s.on(1).missing = false, false
			s.done(r)
			s.same()
			if s.epoch() != block.CacheEpoch(1) {
				t.Fatalf("cache epoch %d", s.epoch())
			}
		})
	}
}
