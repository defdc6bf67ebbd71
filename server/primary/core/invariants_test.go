package core

import (
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
)

// busyCore has a running write, and a second write and a repair queued behind it.
type busyCore struct {
	*Core
	running, queued, repairing *Op
	cp                         *Replica
	m                          *repair
}

func newBusyCore(t *testing.T) busyCore {
	l := newLimited(t, block.Limits{})
	cn := l.openDevice()
	for range 2 {
		l.c.Submit(cn, &block.Request{Op: block.OpWrite, Length: 4 * kib, Data: l.payload[:4*kib]})
	}
	m := damageRepair(0, 4*kib)
	l.c.startRepair(m)
	l.pump()
	return busyCore{l.c, cn.firstOp, cn.lastOp, l.c.lists[opQueued].head, l.c.replicas[0], m}
}

func TestBrokenInvariantsAreDetected(t *testing.T) {
	for want, corrupt := range map[string]func(busyCore){
		"not at its index":       func(c busyCore) { c.running.lock.index++ },
		"lock.blockers":          func(c busyCore) { c.queued.lock.blockers++ },
		"locks.entries":          func(c busyCore) { c.locks.entries++ },
		"locks.waiting":          func(c busyCore) { c.locks.waiting-- },
		"in flight in epoch":     func(c busyCore) { c.epochs.current += 2 },
		"count is":               func(c busyCore) { c.count[opBlocked]++ },
		"begun is":               func(c busyCore) { c.epochs.begun[0]++ },
		"mutating is":            func(c busyCore) { c.mutating-- },
		"timed is":               func(c busyCore) { c.timed++ },
		"inFlight is":            func(c busyCore) { c.queues.of[smallWrites].inFlight++ },
		"timing is":              func(c busyCore) { c.queues.timing++ },
		"hold 1 of 2 ops":        func(c busyCore) { c.lists[opRunning].remove(c.running) },
		"intact: false":          func(c busyCore) { c.lists[opRunning].tail = nil },
		"conn.running":           func(c busyCore) { c.running.conn.running++ },
		"neither a request":      func(c busyCore) { c.queued.Req = nil },
		"exclusive lock":         func(c busyCore) { c.running.lock.exclusive = false },
		"behind a conflicting":   func(c busyCore) { c.setState(c.queued, opSyncing) },
		"behind nothing":         func(c busyCore) { c.Finished(&c.running.IOs[0]); c.setState(c.queued, opQueued) },
		"outstanding actions":    func(c busyCore) { c.m.waits++ },
		"cannot answer":          func(c busyCore) { c.repairing.Req = c.queued.Req },
		"op.pending":             func(c busyCore) { c.running.pending++ },
		"busy is 2":              func(c busyCore) { c.cp.busy++ },
		"busy is 1":              func(c busyCore) { c.act(ListStale{Replica: c.cp}) },
		"without a resync":       func(c busyCore) { c.cp.state = replicaResyncing },
		"sync waiters":           func(c busyCore) { c.cp.syncFor(c.queued) },
		"invalid kind":           func(c busyCore) { c.m.kind = 0 },
		"invalid old":            func(c busyCore) { c.m.old = c.cp },
		"invalid resyncing":      func(c busyCore) { c.m.kind = kindResync },
		"invalid step":           func(c busyCore) { c.m.kind = kindScrub },
		"invalid verification":   func(c busyCore) { c.m.kind = kindDrop },
		"invalid delays":         func(c busyCore) { c.m.delays = new(resync) },
		"invalid leaving":        func(c busyCore) { c.m.leaving = c.cp },
		"invalid spared":         func(c busyCore) { c.m.spared = true },
		"invalid reversed":       func(c busyCore) { c.m.kind, c.m.resyncing, c.m.reversed = kindResync, c.cp, true },
		"reconciliation.running": func(c busyCore) { c.m.kind = kindReconcile },
		"finished without disk":  func(c busyCore) { c.cp.reconciled = 0 },
		"scrub.steps":            func(c busyCore) { c.scrub.steps = []*scrubStep{{}} },
		"verification.running":   func(c busyCore) { c.drops.current = &verification{running: 1} },
		"resync.running":         func(c busyCore) { c.cp.resync = &resync{running: 1} },
		"Tentative:true":         func(c busyCore) { c.act(Check{Tentative: true}) },
		"Resync:true":            func(c busyCore) { c.act(Check{Resync: true}) },
	} {
		t.Run(want, func(t *testing.T) {
			c := newBusyCore(t)
			var got error
			c.audit.fail = func(err error) { got = err }
			corrupt(c)
			if c.audit.check(c.Core); got == nil || !strings.Contains(got.Error(), want) {
				t.Errorf("got %v", got)
			}
		})
	}
}

func TestTakeChecksInvariants(t *testing.T) {
	c := newBusyCore(t)
	failed := false
	c.audit.fail = func(error) { failed = true }
	c.mutating++
	if c.Take(new(Output)); !failed {
		t.Error("Take accepted a wrong counter")
	}
}
