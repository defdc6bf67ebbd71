package sim

import (
	"bytes"
	"testing"
	"time"
)

// A client has read a write that the stranded replica lacks. The write survives the return of that
// replica, unless the only replica that has it dies first.
func TestUnacknowledgedWriteBesideAStrandedReplica(t *testing.T) {
	for name, survives := range map[string]bool{"both replicas": true, "replicas in turn": false} {
		t.Run(name, func(t *testing.T) {
			s, dev := scattered(t, 2) // extent group n is on servers n and n+1
			stranded, other := s.net.servers[2], s.net.servers[3]
			s.net.servers[1].kill()
			s.leaves(s.on(1))
			readBlock := func() []byte {
				k := read(2*groupSize, blockSize)
				s.do(dev, k)
				return k.data
			}
			old := readBlock()
			stranded.kill()
			s.waits(5*time.Second, dev.submit(write(2*groupSize, blockSize)))
			dev = s.replace(dev)
			want := readBlock()
			if bytes.Equal(want, old) {
				s.failf("the write has reached no replica")
			}

			if !survives {
				other.kill()
				want = old
			}
			stranded.start()
			s.run(10 * time.Second)
			if !bytes.Equal(readBlock(), want) {
				s.failf("the block has the other replica's content")
			}
		})
	}
}

// TestRandomStranded fails and restores any number of servers under a scattered volume, so that
// replicas are often stranded with unacknowledged writes. TestRandom seldom reaches that state.
func TestRandomStranded(t *testing.T) {
	eachSeed(t, 6, func(t *testing.T, seed uint64) {
		s, dev := scattered(t, seed)
		c := &restartingClient{sim: s, dev: dev}
		for range 20 {
			if s.chance(50) {
				c.writeEveryGroup()
			}
			s.failServers()
			s.run(s.between(0, 2*time.Second))
			c.restart()
			s.run(s.between(0, 3*time.Second))
			s.restoreServers(70)
			s.awaitReplica()
			c.readEveryGroup()
			if s.chance(50) {
				s.changePrimary()
			}
			c.restart()
			s.run(s.between(0, 2*time.Second))
		}
		s.restoreServers(100)
		s.run(10 * time.Second) // the device has no timeout, so no grant may be pending
		dev = s.replace(c.dev)
		s.until("all members are in", s.whole)
		s.verify(dev)
		s.unbroken(dev, 1)
		s.same()
	})
}

// restartingClient abandons its waiting writes, which would block all reads of their ranges.
type restartingClient struct {
	*sim
	dev       *device
	abandoned []*device // their writes may still take effect
}

// restart opens the next session without waiting for it, and reads.
func (c *restartingClient) restart() {
	c.abandoned = append(c.abandoned, c.dev)
	c.dev = c.startReplacing(c.dev)
	c.readEveryGroup()
}

// writeEveryGroup returns while the writes may be in flight.
func (c *restartingClient) writeEveryGroup() {
	for off := int64(0); off < c.size; off += groupSize {
		c.dev.submit(write(off+c.rand.Int64N(4)*blockSize, blockSize))
	}
	c.run(c.between(0, 2*time.Millisecond))
}

func (c *restartingClient) readEveryGroup() {
	if c.dev.pick(nil) != nil { // the new session has fenced the older ones
		for _, d := range c.abandoned {
			d.end()
		}
		c.abandoned = nil
	}
	for off := int64(0); off < c.size; off += groupSize {
		c.dev.submit(read(off, 4*blockSize))
	}
	c.run(c.between(0, 10*time.Millisecond))
}

// failServers takes a quarter of the servers away, without a loss of acknowledged data.
func (s *sim) failServers() {
	for _, n := range s.net.servers {
		switch {
		case !n.up || !s.chance(25):
		case s.chance(30):
			s.net.isolate(n)
		case s.writeThrough && s.chance(50):
			n.cutPower()
		default:
			n.kill()
		}
	}
}

func (s *sim) restoreServers(percent int) {
	for _, n := range s.net.servers {
		if !s.chance(percent) {
			continue
		}
		if s.net.join(n); !n.up {
			n.start()
		}
	}
}

// changePrimary ends the current primary, by a crash or a handover.
func (s *sim) changePrimary() {
	if p := s.primary(); p.up && s.chance(70) {
		p.kill()
		p.start()
	} else {
		p.handOverTo(s.id, "")
	}
}

// awaitReplica runs until another replica goes live, or for two seconds.
func (s *sim) awaitReplica() {
	const live = "copy: admitted to live"
	before, end := s.transitions[live], s.now+2*time.Second
	s.until("a replica goes live", func() bool { return s.transitions[live] > before || s.now >= end })
}
