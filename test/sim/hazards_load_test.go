package sim

import (
	"fmt"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/raft/metapb"
)

// release ends a device and detaches it.
func (s *sim) release(d *device) {
	s.t.Helper()
	id := s.view().Attachment(s.id, d.node).Id
	d.end()
	s.detach(id)
	s.until("the detach is confirmed", func() bool { return !s.attached(id) })
}

func (s *sim) isClosed() bool { return s.primary().find(s.id) == nil }

// closes waits until the volume is closed, and checks that it stays so.
func (s *sim) closes() {
	s.t.Helper()
	s.within(45*time.Second, "the idle volume is closed", s.isClosed)
	generation := s.view().Grant(s.id).Generation
	if s.run(time.Minute); s.view().Grant(s.id).Generation != generation {
		s.failf("the closed volume was opened again")
	}
}

func TestClosingCostsNoCacheEpoch(t *testing.T) {
	s, n1 := onThree(t, 1)
	w := write(X, blockSize) // never flushed
	s.do(n1, w)
	s.release(n1)
	s.closes()
	for _, server := range s.net.servers {
		server.cutPower()
		server.start()
	}
	n2 := s.device("n2")
	s.shows(n2, w)
	s.unbroken(n2, 1)
}

// Only the open volume knows which sessions of an attachment are stale.
func TestAttachedVolumeStaysOpen(t *testing.T) {
	s, n1 := onThree(t, 1)
	n1.end()
	if s.run(2 * time.Minute); s.isClosed() {
		t.Fatal("it was closed")
	}
}

func TestDegradedVolumeClosesAfterItsResync(t *testing.T) {
	s, n1 := onThree(t, 1)
	s.on(2).host.server.kill()
	s.do(n1, write(X, blockSize))
	s.release(n1)
	generation := s.view().Grant(s.id).Generation
	if s.run(2 * time.Minute); s.isClosed() || s.view().Grant(s.id).Generation != generation {
		t.Fatal("it was closed with a replica out")
	}
	s.on(2).host.server.start()
	s.joins(s.on(2))
	s.closes()
	s.same()
}

// Work that arrives around the moment of the close is done, and the volume closes afterwards.
func TestWorkRacesWithClose(t *testing.T) {
	evacuate := func(s *sim, d *disk, mark metapb.MarkDisks_Mark) {
		s.mark(mark, d)
		s.until("the disk is empty", func() bool { return !s.hasGroups(d.id.String()) })
	}
	remote := func(s *sim) *disk {
		for _, d := range s.holders(0) {
			if d.host.server != s.primary() {
				return d
			}
		}
		return nil
	}
	for name, work := range map[string]func(*sim){
		"session": func(s *sim) {
			d := s.device("n2")
			s.do(d, read(0, blockSize), write(0, blockSize))
			s.unbroken(d, 1)
			s.release(d)
		},
		"growth": func(s *sim) {
			size := s.volume().Size + blockSize
			if err := s.resize(size); err != nil {
				s.failf("resize: %v", err)
			}
			s.until("it has grown", func() bool { return s.volume().Size == size })
		},
		"snapshot": func(s *sim) {
			snapshot := s.clone("snapshot", true)
			s.until("the snapshot is finished", func() bool { return !snapshot.pending() })
		},
		"drain": func(s *sim) {
			evacuate(s, remote(s), metapb.MarkDisks_DRAINED)
			s.forgotten()
		},
		"rebuild": func(s *sim) {
			d := remote(s)
			d.host.server.kill()
			evacuate(s, d, metapb.MarkDisks_LOST)
			s.closes()
			d.host.server.start()
			s.forgotten()
		},
	} {
		for seed := range uint64(8) {
			t.Run(fmt.Sprintf("%s/seed %d", name, seed), func(t *testing.T) {
				s := start(t, seed, setup{replicas: 3, nodes: 4})
				n1 := s.device("n1")
				s.do(n1, write(0, blockSize))
				s.release(n1)
				s.run(30*time.Second + time.Duration(seed)*100*time.Millisecond)
				work(s)
				s.closes()
				s.same()
			})
		}
	}
}

// A congested replica is waited for, but only while it makes progress.
func TestCongestedReplicaIsSlowNotFailed(t *testing.T) {
	for _, c := range []struct{ congested, outAfter time.Duration }{
		{0, 2 * time.Second},
		{10 * time.Second, 12 * time.Second},
		{time.Minute, 62 * time.Second},
	} {
		t.Run(fmt.Sprint("congested for ", c.congested), func(t *testing.T) {
			s, n1 := onThree(t, 1)
			d, v := s.on(2), s.primary().find(s.id)
			d.hold(writes)
			d.hold(seals) // so that it stays out
			w, began := n1.submit(write(0, blockSize)), s.now
			for ; s.isIn(d) && s.now-began < 2*time.Minute; s.run(100 * time.Millisecond) {
				if w.done {
					t.Fatal("acknowledged while a replica that lacks it is in")
				}
				for _, rep := range v.replicas {
					if rep.Disk == d.id && s.now-began < c.congested {
						v.core.Congested(rep)
					}
				}
			}
			if took := s.now - began; (took - c.outAfter).Abs() > 500*time.Millisecond {
				t.Errorf("marked out after %v, want %v", took, c.outAfter)
			}
			s.done(w)
		})
	}
}
