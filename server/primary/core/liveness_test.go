package core

import (
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
)

// mirrored is a core with two replicas and one connection.
type mirrored struct {
	*handled
	cn         *Conn
	fast, slow *Replica
}

func newMirrored(t *testing.T) *mirrored {
	m := byHand(t, Move{}, []ExtentGroup{{0, []block.DiskID{numbered(1), numbered(2)}}}, 1, 2)
	m.pump()
	return &mirrored{m, m.open(), m.c.replicas[0], m.c.replicas[1]}
}

// start submits a request, which the fast replica completes at once.
func (m *mirrored) start(op block.Op, off int64) *IO {
	m.ops = nil
	m.c.Submit(m.cn, &block.Request{Op: op, Offset: off, Length: 4 * kib, Data: make([]byte, 4*kib)})
	m.pump()
	m.c.Finished(&m.ops[0].IOs[0])
	return &m.ops[0].IOs[1]
}

// read submits a read, and returns its op, which must have started.
func (m *mirrored) read(off, length int64) *Op {
	m.ops = nil
	m.c.Submit(m.cn, &block.Request{Op: block.OpRead, Offset: off, Length: length})
	m.pump()
	return m.ops[0]
}

// blamedAfter calls each before every tick, until a replica is given up.
func (m *mirrored) blamedAfter(want int, each func(tick int)) {
	m.t.Helper()
	ticks := 0
	for ; !m.c.watchdog.hung && m.slow.state == replicaLive && ticks <= want; ticks++ {
		each(ticks)
		m.tick(1)
	}
	if ticks != want {
		m.t.Errorf("blamed after %d ticks, want %d", ticks, want)
	}
}

func TestOnlyProgressExcusesAReplica(t *testing.T) {
	t.Run("its cache answers", func(t *testing.T) {
		m := newMirrored(t)
		m.start(block.OpWrite, 0)
		m.blamedAfter(LateTicks, func(int) { m.c.Finished(m.start(block.OpWrite, mib)) })
	})
	t.Run("it works off a queue of a minute", func(t *testing.T) {
		const writes = 300
		m := newMirrored(t)
		var queue []*IO
		for i := range int64(writes + 1) {
			queue = append(queue, m.start(block.OpWrite, i*4*kib))
		}
		m.blamedAfter(writes-1+LateTicks, func(tick int) {
			if tick < writes {
				m.c.Finished(queue[tick])
			}
		})
	})
	t.Run("it has lost a write, and answers later ones", func(t *testing.T) {
		m := newMirrored(t)
		m.start(block.OpWrite, 0)
		m.blamedAfter(overtakenTicks+1, func(int) {
			m.c.Congested(m.slow)
			m.c.Finished(m.start(block.OpWrite, mib))
		})
	})
	t.Run("a long trim is overtaken", func(t *testing.T) {
		m := newMirrored(t)
		m.start(block.OpTrim, 0)
		m.blamedAfter(lostTicks, func(int) {
			m.c.Congested(m.slow)
			m.c.Finished(m.start(block.OpTrim, mib))
		})
	})
	t.Run("a step", func(t *testing.T) {
		m := newMirrored(t)
		m.c.EndStep(m.slow, m.c.BeginStep(m.slow))
		m.tick(2 * stepTicks)
		m.c.BeginStep(m.slow)
		m.blamedAfter(stepTicks, func(int) {})
	})
}

func TestReplicaIsGivenUpOnlyForAFasterOne(t *testing.T) {
	const stall = 20 // ticks
	m := newMirrored(t)
	m.start(block.OpWrite, 0)
	m.blamedAfter(stall+LateTicks, func(tick int) {
		if tick < stall {
			m.c.StandsStill(m.fast, time.Duration(tick+1)*TickEvery)
		}
	})
}

// Another disk that keeps standing still for over a second excuses a replica at every moment.
func TestShorterStandstillsKeepExcusing(t *testing.T) {
	for phase := range 2 * graceTicks {
		m := newMirrored(t)
		tick := 0
		next := func() {
			tick++
			still := tick
			if tick > LateTicks { // the first standstill is the longest
				still = (tick-LateTicks-1)%(pauseTicks+2) + 1
			}
			m.c.StandsStill(m.fast, time.Duration(still)*TickEvery)
			m.tick(1)
		}
		for range LateTicks + phase {
			next()
		}
		m.start(block.OpWrite, 0)
		for range LateTicks + pauseTicks {
			if next(); m.c.watchdog.hung || m.slow.state != replicaLive {
				t.Fatalf("phase %d: the replica was given up", phase)
			}
		}
	}
}

// An idle remote replica shows nothing of its disk, so it does not prove that others are faster.
func TestStandstillThatHasEndedExcusesBesideAnIdleReplica(t *testing.T) {
	const stall = 8 // ticks
	for name, c := range map[string]struct {
		still func(tick int) int
		want  int
	}{
		"it is slow too": {func(tick int) int { return tick%stall + 1 }, LateTicks + stall},
		"it hangs too":   {func(tick int) int { return tick + 1 }, LateTicks},
	} {
		t.Run(name, func(t *testing.T) {
			h := byHand(t, Move{}, []ExtentGroup{{0, []block.DiskID{numbered(1), numbered(2), numbered(3)}}}, 1, 2, 3)
			h.pump()
			m := &mirrored{h, h.open(), h.c.replicas[0], h.c.replicas[1]}
			m.start(block.OpWrite, 0)
			m.c.Finished(&m.ops[0].IOs[2])
			m.blamedAfter(c.want, func(tick int) { m.c.StandsStill(m.fast, time.Duration(c.still(tick))*TickEvery) })
		})
	}
}

type hungDiskError struct{ error }

func (hungDiskError) Refused() {}

// The link of an idle volume closes while the other disk stalls.
func TestLostReplicaIsSparedWhileTheOthersStandStill(t *testing.T) {
	for err, spared := range map[error]bool{hungDiskError{block.ErrUnavailable}: true, block.ErrUnavailable: false} {
		m := newMirrored(t)
		m.hold = func(a Action) bool { _, ok := a.(SealReplica); return ok }
		for tick := range 40 {
			switch m.c.StandsStill(m.fast, time.Duration(tick+1)*TickEvery); tick {
			case 20:
				m.c.LinkLost(m.slow, block.ErrUnavailable)
			case 39:
				m.c.Sealed(m.slow, nil, block.Sealed{}, err)
			}
			m.tick(1)
		}
		if m.tick(graceTicks - 1); m.slow.inSync() != spared {
			t.Fatalf("its server answers: %t; it is in: %t", spared, m.slow.inSync())
		}
		if m.tick(1); m.slow.inSync() {
			t.Error("it is still in, although the other replica has recovered")
		}
	}
}

// During a read-only load, nothing shows that another replica would be faster.
func TestSlowLocalReadAsksForNoOtherPrimary(t *testing.T) {
	m := newMirrored(t)
	m.read(0, 4*kib)
	if m.tick(2 * LateTicks); m.fast.liveness.still != 2*LateTicks || m.c.watchdog.hung {
		t.Errorf("the read has waited for %d ticks; hung: %t", m.fast.liveness.still, m.c.watchdog.hung)
	}
}

// On a full link every lease arrives expired. It still covers the reads that preceded its request.
func TestLateLeaseCoversEarlierReadsOnly(t *testing.T) {
	m := newMirrored(t)
	m.tick(10) // the lease of the session expires
	m.hold = func(a Action) bool { _, ok := a.(AskLease); return ok }
	for _, off := range []int64{0, mib} { // the first read requests the leases
		m.c.Submit(m.cn, &block.Request{Op: block.OpRead, Offset: off, Length: 4 * kib})
		m.pump()
	}
	m.tick(10)
	for _, rep := range m.c.replicas {
		m.c.LeaseGranted(rep, nil)
	}
	if m.pump(); len(m.ops) != 1 || m.ops[0].Req.Offset != 0 {
		t.Errorf("%d reads started, want only the first", len(m.ops))
	}
}

// A local read that the disk has lost would otherwise wait for ever, beside working replicas.
func TestLostLocalReadAsksForAnotherPrimary(t *testing.T) {
	m := newMirrored(t)
	m.read(0, 4*kib)
	m.blamedAfter(overtakenTicks+1, func(int) { m.c.Finished(&m.read(mib, 4*kib).IOs[0]) })
}
