package sim

import (
	"fmt"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
)

const bulk = 256 << 10

// overloaded is a volume with three replicas whose device has no request timeout.
func overloaded(t *testing.T) (s *sim, n1 *device) {
	s = start(t, 1, setup{replicas: 3, patient: true})
	n1 = s.device("n1")
	s.do(n1, write(0, blockSize), write(groupSize, blockSize), flush())
	return s, n1
}

// limits makes the ports or the disks of all nodes so slow that a bulk write takes about a second.
var limits = map[string]func(*host){
	"links": func(h *host) { h.port.rate = 2 * bulk },
	"disks": func(h *host) { h.limitDisks(bulk) },
}

func (s *sim) limit(limit func(*host)) {
	for _, sv := range s.net.servers {
		limit(sv.host)
	}
}

// flood keeps twelve bulk writes in flight in the first extent group until the given time.
func (s *sim) flood(d *device, until time.Duration) {
	var next func(slot int64)
	next = func(slot int64) {
		if s.now < until {
			d.submit(write(slot*bulk, bulk)).then = func() { next(slot) }
		}
	}
	for slot := range int64(12) {
		next(slot)
	}
}

// undisturbed checks that no replica was ever taken out of service, and that the session lasted.
func (s *sim) undisturbed(d *device, session block.SessionNumber) {
	s.t.Helper()
	for _, e := range s.primary().reports {
		if e.Type == "ReplicaUnreachable" || e.Type == "MemberLeft" {
			s.failf("%s: %s", e.Type, e.Message)
		}
	}
	if d.name.session != session || s.status().Hung {
		s.failf("session %d instead of %d; hung: %t", d.name.session, session, s.status().Hung)
	}
	s.unbroken(d, 1)
}

func TestOverloadFailsNothing(t *testing.T) {
	for name, limit := range limits {
		t.Run(name, func(t *testing.T) {
			s, n1 := overloaded(t)
			s.limit(limit)
			session, end := n1.name.session, s.now+2*time.Minute
			for s.flood(n1, end); s.now < end; s.run(3 * time.Second) {
				r := n1.submit(read(groupSize, blockSize)) // every lease arrives expired
				s.within(20*time.Second, "a read beside the writes", func() bool { return r.done })
				s.done(n1.submit(flush()))
			}
			s.until("the writes end", func() bool { return len(n1.pending) == 0 })
			s.undisturbed(n1, session)
			s.same()
		})
	}
}

// A primary resigns for its slow disk only if another replica does not lag. Disks that steadily work
// off their queues never stand still, but are no better.
func TestReplicasWithABacklogLag(t *testing.T) {
	for _, slow := range []int{1, 3} {
		t.Run(fmt.Sprint(slow, " slow disks"), func(t *testing.T) {
			s, n1 := overloaded(t)
			want := map[block.DiskID]bool{}
			for i := range slow {
				s.on(i).host.limitDisks(4 * bulk)
				want[s.on(i).id] = true
			}
			s.flood(n1, s.now+20*time.Second)
			check := func() {
				for _, m := range s.status().Replicas {
					if m.Lags != want[m.Disk] {
						s.failf("the replica on disk %d lags: %t", s.net.disk(m.Disk).n, m.Lags)
					}
				}
			}
			s.run(10 * time.Second)
			check()
			s.run(20 * time.Second)
			clear(want)
			check()
		})
	}
}

func TestFailuresAreFoundUnderOverload(t *testing.T) {
	faults := map[string]func(*sim, *disk){
		"killed":      func(_ *sim, d *disk) { d.host.server.kill() },
		"partitioned": func(s *sim, d *disk) { s.net.isolate(d.host.server) },
		"hung": func(_ *sim, d *disk) {
			for k := range kinds {
				d.hold(k)
			}
		},
	}
	for name, fault := range faults {
		t.Run(name, func(t *testing.T) {
			s, n1 := overloaded(t)
			s.limit(limits["disks"])
			s.flood(n1, s.now+time.Minute)
			s.run(20 * time.Second)
			d := s.on(2)
			fault(s, d)
			s.within(3*time.Second, "the mark-out", func() bool { return !s.isIn(d) })
			if !s.isIn(s.on(0)) || !s.isIn(s.on(1)) {
				t.Error("a replica that was only slow was marked out")
			}
		})
	}
}

// The disks stop together, and return one after the other.
func TestEquallySlowReplicasStayIn(t *testing.T) {
	for _, stall := range []time.Duration{3 * time.Second, 8 * time.Second, 40 * time.Second} {
		for _, k := range []kind{writes, syncs} {
			t.Run(fmt.Sprint(stall, " in calls of kind ", k), func(t *testing.T) {
				s, n1 := overloaded(t)
				session := n1.name.session
				for i := range 3 {
					d := s.on(i)
					d.hold(k)
					s.after(stall+time.Duration(i)*700*time.Millisecond, func() { d.release(k) })
				}
				s.done(n1.submit(write(0, blockSize).withFUA()))
				s.undisturbed(n1, session)
			})
		}
	}
}

// A seal passes through the disk's queue several times, and has no deadline.
func TestOpeningOnBusyDisksMarksNothingOut(t *testing.T) {
	s, n1 := overloaded(t)
	s.release(n1)
	s.closes()
	for i := range 3 {
		d := s.on(i)
		d.speed.rate = bulk
		d.speed.load(s.now, int64(5+10*i)*bulk)
	}
	n2 := s.device("n2")
	s.do(n2, write(0, blockSize))
	s.undisturbed(n2, n2.name.session)
}
