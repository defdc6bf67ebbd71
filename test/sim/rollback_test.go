package sim

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// The pauses around a write that a backup lacks: none, until it is witnessed, and until the dirty
// bits are cleared.
const (
	atOnce    = 0
	witnessed = 7 * time.Second
	cleared   = 40 * time.Second
)

// rollbackCase is one way for disks to lose a flushed write.
type rollbackCase struct {
	kind          backupKind
	reboot        bool
	before, after time.Duration // from the last write to the backup; from the lost write to the rollback
}

func eachRollback(t *testing.T, afters []time.Duration, scenario func(*testing.T, rollbackCase)) {
	t.Helper()
	for _, how := range []rollbackCase{{kind: frozenImage}, {kind: deviceImage, reboot: true}, {kind: inPlace}} {
		for _, how.before = range []time.Duration{atOnce, cleared} {
			for _, how.after = range afters {
				t.Run(fmt.Sprintf("%s after %v, restored after %v", how.kind, how.before, how.after), func(t *testing.T) { scenario(t, how) })
			}
		}
	}
}

// loseWrite backs servers up, flushes a write, and leaves them stopped with their backups restored.
func (s *sim) loseWrite(d *device, how rollbackCase, servers ...*server) *call {
	s.t.Helper()
	s.do(d, write(X, blockSize), flush())
	s.run(how.before)
	var backups []*backup
	for _, n := range servers {
		backups = append(backups, n.host.backUp(how.kind, n.host.disks...))
	}
	w := write(X, blockSize)
	s.do(d, w)
	s.do(d, flush())
	s.run(how.after)
	for i, n := range servers {
		if how.reboot {
			n.cutPower()
		} else {
			n.kill()
		}
		backups[i].restore()
	}
	return w
}

// TestRandomRollback alternates bursts of requests with backups and rollbacks. Its pauses let the
// dirty bits be cleared, for which the usual runs are too short.
func TestRandomRollback(t *testing.T) {
	eachSeed(t, 8, func(t *testing.T, seed uint64) {
		c := randomSetup(seed, 2+int(seed%2))
		c.rots = false
		s := start(t, seed, c)
		o := newOwner(s)
		f := &faults{owner: o}
		burst := func() {
			end := s.now + s.between(100*time.Millisecond, time.Second)
			o.work(end)
			s.run(end - s.now + oneOf(s.rand, atOnce, witnessed, cleared))
		}
		for range 4 {
			burst()
			f.backUp()
			burst()
			f.past.server = nil // there are no snapshots, so any server can be next
			f.rollBack()
			s.settle(o)
			s.verify(o.dev)
		}
		s.converge()
		s.settle(o)
		s.atRest(o, false)
	})
}

// killedAll restarts every server, so that none is a better witness than another.
func (s *sim) killedAll() {
	for _, n := range s.net.servers {
		n.kill()
		n.start()
	}
}

// TestH53RollbackBesideARunningReplica: a rollback by any amount loses nothing, whether or not it
// includes the primary or a majority.
func TestH53RollbackBesideARunningReplica(t *testing.T) {
	for _, c := range []struct {
		name   string
		setup  setup
		victim [2]int // the range of servers
	}{
		{"a replica", setup{replicas: 3}, [2]int{2, 3}},
		{"the primary", setup{replicas: 3}, [2]int{0, 1}},
		{"a majority", setup{replicas: 3}, [2]int{0, 2}},
		{"write-through, no checksums", setup{replicas: 2, writeThrough: true, unchecked: true}, [2]int{0, 1}},
	} {
		t.Run(c.name, func(t *testing.T) {
			eachRollback(t, []time.Duration{atOnce, cleared}, func(t *testing.T, how rollbackCase) {
				s := start(t, 1, c.setup)
				n1, victims := s.device("n1"), s.net.servers[c.victim[0]:c.victim[1]]
				w := s.loseWrite(n1, how, victims...)
				for _, n := range victims {
					n.start()
				}
				s.shows(n1, w)
				s.same()
				s.unbroken(n1, 1)
			})
		})
	}
}

// TestH53RollbackWhileAllServersRestart: the metadata is the witness.
func TestH53RollbackWhileAllServersRestart(t *testing.T) {
	eachRollback(t, []time.Duration{witnessed, cleared}, func(t *testing.T, how rollbackCase) {
		s := start(t, 1, setup{replicas: 3})
		n1 := s.device("n1")
		w := s.loseWrite(n1, how, s.server)
		s.killedAll()
		s.shows(n1, w)
		s.same()
		s.unbroken(n1, 1)
	})
}

// TestH53RollbackWithoutAQuorum: the metadata has witnessed nothing, so the dirty bits are kept and
// the stamps of the other replicas decide.
func TestH53RollbackWithoutAQuorum(t *testing.T) {
	s := start(t, 1, setup{replicas: 3})
	n1 := s.device("n1")
	s.do(n1, write(X, blockSize), flush())
	s.run(cleared)
	s.control.down = true
	w := s.loseWrite(n1, rollbackCase{kind: frozenImage, before: cleared, after: cleared}, s.server)
	s.blackout()
	s.control.down = false
	s.shows(n1, w)
	s.same()
	s.unbroken(n1, 1)
}

// TestH53RollbackToAnIdleMoment: after a blackout the reverted disk alone has no unflushed bits. It
// must not become the source of those that have the write, although no stamp was witnessed.
func TestH53RollbackToAnIdleMoment(t *testing.T) {
	s := start(t, 1, setup{replicas: 3, writeThrough: true})
	n1 := s.device("n1")
	s.do(n1, write(X, blockSize), flush())
	s.run(cleared)
	s.control.down = true
	w := s.loseWrite(n1, rollbackCase{kind: frozenImage, before: cleared, after: witnessed}, s.server)
	s.blackout()
	s.control.down = false
	s.shows(n1, w)
	s.same()
}

// TestH53RollbackOfTheOnlyReplica: requests wait and the status says why, until the newer state
// returns.
func TestH53RollbackOfTheOnlyReplica(t *testing.T) {
	eachRollback(t, []time.Duration{witnessed, cleared}, func(t *testing.T, how rollbackCase) {
		s := start(t, 1, setup{})
		n1 := s.device("n1")
		s.do(n1, write(X, blockSize), flush())
		newer := s.on(0).mem
		w := s.loseWrite(n1, how, s.server)
		s.restart()
		r := n1.submit(read(X, blockSize))
		s.waits(20*time.Second, r)
		if problem := s.status().Problem; !strings.Contains(problem, "rolled back") || !s.view().ReplicaRecords(s.id)[0].RolledBack {
			s.failf("the status says %q, and the metadata %v", problem, s.view().ReplicaRecords(s.id))
		}
		if how.reboot || how.after != cleared { // unflushed bits would raise the cache epoch
			return
		}
		s.server.kill()
		s.on(0).mem = newer
		s.restart()
		s.done(r)
		s.shows(n1, w)
		if s.view().ReplicaRecords(s.id)[0].RolledBack {
			s.failf("the replica still counts as rolled back")
		}
	})
}

// TestH53RollbackIntoAResync: a backup from before the end of a resync is revealed as soon as the
// replica is marked in, although no client has written since and no other replica is reachable.
func TestH53RollbackIntoAResync(t *testing.T) {
	s, n1 := onThree(t, 1)
	c := s.on(2)
	s.away(n1, c, 100)
	s.run(cleared)
	c.hold(repairs)
	c.host.server.start()
	s.until("the first repair", func() bool { return len(c.held[repairs]) > 0 })
	b := c.host.backUp(inPlace, c)
	s.control.next("report-stamps", lost, lost, lost)
	c.release(repairs)
	s.joins(c)
	for _, n := range s.net.servers {
		n.kill()
	}
	b.restore()
	s.turned = c.host.server
	s.turned.start()
	r := n1.submit(read(X, blockSize))
	s.waits(20*time.Second, r)
	for _, n := range s.net.servers[:2] {
		n.start()
	}
	s.done(r)
	s.verify(n1)
	s.same()
}

// TestH53RollbackOfTheSourceOfASnapshot: neither the snapshot nor a new replica gets older content.
func TestH53RollbackOfTheSourceOfASnapshot(t *testing.T) {
	s := start(t, 1, setup{replicas: 2, nodes: 3})
	n1 := s.device("n1")
	s.allocate(n1, 0, s.on(0), s.on(1))
	w := s.loseWrite(n1, rollbackCase{kind: frozenImage, before: cleared, after: cleared}, s.server)
	snapshot := s.clone("snapshot", true)
	s.setPaused(false)
	s.mark(metapb.MarkDisks_DRAINED, s.on(1))
	s.restart()
	s.until("the drain ends", func() bool { return !s.hasGroups(s.on(1).id.String()) })
	s.shows(n1, w)
	s.same()
	snapshot.judgeClone()
}

// TestH53RollbackOfAPrimaryInMemory: a primary finds a stamp from its own future, and retires.
func TestH53RollbackOfAPrimaryInMemory(t *testing.T) {
	s, n1 := onThree(t, 1)
	v := s.server.find(s.id)
	g := v.core.Generation()
	for _, rep := range v.replicas {
		if m := handleOf(rep.Handle); m.link != nil {
			if err := m.StoreStamp(t.Context(), g, 1000); err != nil {
				s.failf("%v", err)
			}
			m.link.fail("the peer has moved on")
		}
	}
	s.until("a new generation", func() bool { return s.status().Generation > g })
	s.verify(n1)
	s.same()
}

// TestCrashIsNoRollback: a power cut at any step of storing a stamp does not block the only replica.
func TestCrashIsNoRollback(t *testing.T) {
	for step := 1; step <= 3; step++ {
		t.Run(fmt.Sprint(step), func(t *testing.T) {
			s := start(t, uint64(step), setup{writeThrough: true})
			n1 := s.device("n1")
			s.do(n1, write(X, blockSize))
			s.run(witnessed)
			w := write(X, blockSize)
			s.do(n1, w)
			s.host.strike(step, s.powerCut)
			s.run(cleared)
			s.shows(n1, w)
			s.unbroken(n1, block.CacheEpoch(1))
		})
	}
}

// TestStampsAreRare: a busy volume costs a stamp every 5 s, and an idle one costs none.
func TestStampsAreRare(t *testing.T) {
	s := start(t, 1, setup{replicas: 3})
	n1, reports := s.device("n1"), 0
	s.control.proposed = func(kind string) {
		if kind == "report-stamps" {
			reports++
		}
	}
	for end := s.now + 30*time.Second; s.now < end; s.run(100 * time.Millisecond) {
		s.do(n1, write(X, blockSize), flush())
	}
	if reports < 6 || reports > 7 {
		s.failf("%d reports in 30 s of writes", reports)
	}
	s.run(cleared)
	reports = 0
	s.do(n1, read(X, blockSize), flush())
	if s.run(cleared); reports > 0 {
		s.failf("%d reports of an idle volume", reports)
	}
}
