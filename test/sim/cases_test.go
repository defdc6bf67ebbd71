package sim

import (
	"fmt"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
)

// Failures of replicated volumes that no hazard test covers.

// darkness cuts the power of every node, and restarts only one replica.
func (s *sim) darkness(node int) {
	for i := range s.replicas {
		s.on(i).missing = i != node
	}
	s.blackout()
}

// daylight brings the others back.
func (s *sim) daylight() {
	s.t.Helper()
	for i := range s.replicas {
		s.on(i).missing = false
	}
	s.same()
}

// TestB021FlushCoversAllCopies: after writes on four connections and a flush on a fifth, each
// replica alone has all the data.
func TestB021FlushCoversAllCopies(t *testing.T) {
	for left := range 3 {
		s := start(t, 1, setup{replicas: 3, sockets: 5})
		n1 := s.device("n1")
		var all []*call
		for i := range 100 {
			all = append(all, n1.submitOn(write(int64(i)*64<<10, blockSize), n1.socks[i%4]))
		}
		s.done(all...)
		s.done(n1.submitOn(flush(), n1.socks[4]))
		s.darkness(left)
		n1 = s.afresh(n1)
		for _, w := range all {
			s.shows(n1, w)
		}
		s.daylight()
	}
}

// TestB104CatchUpDisturbed: any participant of a resync dies or hangs at any moment, under constant
// load.
func TestB104CatchUpDisturbed(t *testing.T) {
	for seed := range uint64(fixedRuns / 8) {
		s := start(t, 1+seed, setup{replicas: 3})
		o := newOwner(s)
		o.work(time.Hour)
		s.until("the volume is open", s.whole)
		joiner, other := s.on(1+int(seed%2)), s.net.servers[s.rand.IntN(s.nodes)]
		s.run(s.between(time.Second, 5*time.Second))
		joiner.host.server.kill()
		s.leaves(joiner)
		s.run(s.between(0, 20*time.Second))
		joiner.host.server.start()
		s.catchesUp(joiner)
		s.run(s.between(0, 100*time.Millisecond))
		if s.chance(50) {
			other.kill()
			s.after(s.between(0, 5*time.Second), other.start)
		} else {
			other.stop(s.between(0, 5*time.Second))
		}
		s.until("all members are in", s.whole)
		o.until = s.now
		s.settle(o)
		s.same()
		s.unbroken(o.dev, 1)
	}
}

// TestB108B116JoinerCutOff: resynced blocks are overwritten just after the resyncing replica is
// partitioned. Writes do not wait long for it, and late messages of that attempt do not disturb the
// next.
func TestB108B116JoinerCutOff(t *testing.T) {
	for _, pause := range []time.Duration{0, time.Second, time.Minute} {
		t.Run(fmt.Sprint(pause), func(t *testing.T) {
			const blocks = 100
			s, n1 := onThree(t, 1)
			c := s.on(2)
			s.away(n1, c, blocks)
			c.host.server.start()
			s.until("half is copied", func() bool { return s.status().Copied > blocks/2*blockSize })
			s.net.isolate(c.host.server)
			var again []*call
			for i := range blocks {
				again = append(again, n1.submit(write(int64(i)*16*blockSize%s.size, blockSize)))
			}
			s.within(5*time.Second, "all answers", func() bool {
				return !slices.ContainsFunc(again, func(k *call) bool { return !k.done })
			})
			s.run(pause)
			s.net.join(c.host.server)
			s.same()
			s.shows(n1, again[blocks-1])
			s.unbroken(n1, 1)
		})
	}
}

// TestB117DamagedCopyIsMadeAnew: a replica's files are missing after a restart. It is rebuilt, but
// only while other replicas have the data.
func TestB117DamagedCopyIsMadeAnew(t *testing.T) {
	for _, files := range [][]string{{"head.img"}, {"head.idx"}, {"head.img", "head.idx", "volume.json"}} {
		t.Run(fmt.Sprint(files), func(t *testing.T) {
			s, n1 := onThree(t, 1)
			s.do(n1, write(X, 32*blockSize), write(groupSize, blockSize))
			s.same()
			c := s.on(2)
			c.host.server.kill()
			for _, d := range []*disk{s.disk(0), s.on(1)} {
				d.missing = true
			}
			s.killed()
			s.on(1).host.server.kill()
			s.on(1).host.server.start()
			dir, err := c.mem.OpenDir(filepath.Join(diskPath, "volumes", s.id.String()))
			testkit.Check(t, err)
			for _, name := range files {
				testkit.Check(t, dir.Unlink(name))
			}
			c.host.server.start()
			r := n1.submit(read(X, blockSize))
			s.waits(time.Minute, r)
			for _, d := range []*disk{s.disk(0), s.on(1)} {
				d.missing = false
			}
			s.done(r)
			s.same()
			s.unbroken(n1, 1)
		})
	}
}

// TestB119PowerCutOfAllCopies: durable writes to a new extent group, a hole and a grown region
// survive on every replica when all lose power.
func TestB119PowerCutOfAllCopies(t *testing.T) {
	for seed := range uint64(10) {
		for _, fua := range []bool{false, true} {
			s, n1 := onThree(t, 1+seed)
			s.do(n1, write(X, 32*blockSize), flush())
			s.do(n1, trim(X, 32*blockSize))
			testkit.Check(t, s.resize(4*groupSize))
			s.until("the new size is served", func() bool { return s.status().Size == 4*groupSize })
			all := []*call{write(X+blockSize, blockSize), write(groupSize+X, blockSize), write(3*groupSize+X, blockSize)}
			for _, w := range all {
				w.fua = fua
			}
			s.do(n1, all...)
			if !fua {
				s.do(n1, flush())
			}
			s.darkness(int(seed % 3))
			n1 = s.afresh(n1)
			for _, w := range all {
				s.shows(n1, w)
			}
			s.daylight()
		}
	}
}

// TestB121SourceFailsInMidRead: the primary's local replica resyncs from a remote one whose read or
// link fails. No wrong data is written instead.
func TestB121SourceFailsInMidRead(t *testing.T) {
	for _, how := range []string{"unreadable", "cut off"} {
		t.Run(how, func(t *testing.T) {
			s, n1 := onThree(t, 1)
			near, others := s.disk(0), []*disk{s.on(1), s.on(2)}
			near.missing = true
			near.arm("write head.img #1 eio")
			var all []*call
			for i := range int64(20) {
				all = append(all, write(i*16*blockSize, blockSize))
			}
			s.do(n1, all...)
			s.leaves(near)
			for _, d := range others {
				d.hold(reads)
			}
			near.missing = false
			var source *disk
			s.until("a block is being read", func() bool {
				for _, d := range others {
					if len(d.held[reads]) > 0 {
						source = d
					}
				}
				return source != nil
			})
			if how == "unreadable" {
				source.arm("read head.img #1 eio")
			} else {
				for _, l := range slices.Clone(s.server.links) {
					if l.disk == source {
						l.fail("test")
					}
				}
			}
			for _, d := range others {
				d.release(reads)
			}
			for _, w := range all {
				s.shows(n1, w)
			}
			s.same()
			s.unbroken(n1, 1)
		})
	}
}
