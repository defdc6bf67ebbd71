package core

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
)

// CheckInvariants makes every Take call fail with the first invariant that the core breaks. It is
// for tests, which call it before the first Take. Each check visits all ops and replicas.
func (c *Core) CheckInvariants(fail func(error)) {
	c.audit = &audit{fail: fail, calls: map[*Replica]int{}}
}

// audit is the state of the invariant checks, and nil in production. It learns from the core's
// output about the outstanding actions of which the core keeps only a count.
type audit struct {
	fail  func(error)
	calls map[*Replica]int // such actions by replica; never iterated
	turns []*repair        // steps that wait for TurnCame

	// Scratch space, so that tests can still count the allocations of a request.
	ops     []*Op
	repairs []*repair
}

func (k *audit) issued(action Action) {
	switch a := action.(type) {
	case SealReplica:
		k.add(1, a.Replica)
	case ListStale:
		k.add(1, a.Replica)
	case ReadDirtyBits:
		k.add(1, a.Of...)
	case Survey:
		k.add(1, a.Of...)
	case RepairRange:
		k.add(1, a.From, a.To)
	case Check:
		k.add(1, slices.Concat(a.Sources, a.Targets)...)
	case AskTurn:
		k.turns = append(k.turns, a.repair)
	}
}

func (k *audit) add(n int, replicas ...*Replica) {
	for _, rep := range replicas {
		k.calls[rep] += n
	}
}

func (k *audit) turnCame(m *repair) {
	if k != nil {
		k.turns = slices.DeleteFunc(k.turns, func(o *repair) bool { return o == m })
	}
}

// check runs at the end of Take, while c.out still holds the output.
func (k *audit) check(c *Core) {
	for _, a := range c.out.Actions {
		k.issued(a)
	}
	k.collect(c)
	err := cmp.Or(
		checkLock(&c.locks, k.ops), checkCounters(c, k.ops), checkLists(c, k.ops), checkConns(c),
		checkEach(k.ops, checkOp), checkReplicas(c, k.ops), checkSyncWaiters(c, k.ops),
		checkEach(k.repairs, checkRepair), checkRepairOwners(c, k.repairs), checkEach(c.out.Actions, checkAction),
		checkReconciliation(c),
	)
	if err != nil {
		k.fail(fmt.Errorf("broken invariant: %w", err))
	}
}

// collect finds all ops and repairs. An op is in the range lock, or is a FLUSH, or waits for a restore.
func (k *audit) collect(c *Core) {
	k.ops, k.repairs = k.ops[:0], append(k.repairs[:0], k.turns...)
	for i := range longBucket + 1 {
		for _, s := range *c.locks.bucket(i) {
			if k.ops = append(k.ops, s.op); s.op.repair != nil {
				k.repairs = append(k.repairs, s.op.repair)
			}
		}
	}
	for _, a := range c.sessions.attachments {
		for _, cn := range a.conns {
			for op := cn.firstOp; op != nil; op = op.nextConn {
				if !op.lock.held {
					k.ops = append(k.ops, op)
				}
			}
		}
	}
}

func checkEach[T any](list []T, check func(T) error) error {
	for _, x := range list {
		if err := check(x); err != nil {
			return err
		}
	}
	return nil
}

func countFunc[T any](list []T, match func(T) bool) (n int) {
	for _, x := range list {
		if match(x) {
			n++
		}
	}
	return n
}

// checkCount compares a counter with the result of counting again.
func checkCount[T comparable](name string, kept, counted T) error {
	if kept != counted {
		return fmt.Errorf("%s is %v, want %v", name, kept, counted)
	}
	return nil
}

func checkLock(l *rangeLock, ops []*Op) error {
	entries, waiting := 0, 0
	for _, op := range ops {
		e := &op.lock
		if !e.held {
			continue
		}
		if b := *l.bucket(e.bucket); e.index >= len(b) || b[e.index] != (span{e.first, e.last, op}) {
			return fmt.Errorf("the lock entry of blocks %d to %d is not at its index", e.first, e.last)
		}
		earlier := 0
		l.visit(e, func(o *lockEntry, _ *Op) {
			if o != e && o.order <= e.order {
				earlier++
			}
		})
		if err := checkCount("lock.blockers", e.blockers, earlier); err != nil {
			return err
		}
		if entries++; earlier > 0 {
			waiting++
		}
	}
	return cmp.Or(checkCount("locks.entries", l.entries, entries), checkCount("locks.waiting", l.waiting, waiting))
}

func checkCounters(c *Core, ops []*Op) error {
	var (
		count                   [opStates]int
		begun                   [2]int
		mutating, timed, timing int
		inFlight, kept          [queueKinds]int64
	)
	for _, op := range ops {
		count[op.state]++
		if op.state == opRunning || op.state == opRepairing {
			if op.epoch+1 < c.epochs.current {
				return fmt.Errorf("an op of epoch %d is in flight in epoch %d", op.epoch, c.epochs.current)
			}
			if begun[op.epoch%2]++; op.first != 0 {
				mutating++
			}
		}
		if op.Req != nil && op.Req.Op != block.OpWrite {
			timed++
		}
		if op.Req != nil && op.kind.large() {
			timing++
		}
		inFlight[op.kind] += op.weight
	}
	for k := range queueKinds {
		kept[k], timing = c.queues.of[k].inFlight, timing+len(c.queues.of[k].ended)
	}
	return cmp.Or(
		checkCount("count", c.count, count), checkCount("begun", c.epochs.begun, begun),
		checkCount("mutating", c.mutating, mutating), checkCount("timed", c.timed, timed),
		checkCount("inFlight", kept, inFlight), checkCount("timing", c.queues.timing, timing),
	)
}

// checkLists checks that each op is in the list of its state, and in no other.
func checkLists(c *Core, ops []*Op) error {
	listed, intact := 0, true
	walk := func(l *opList) {
		var last *Op
		for op := l.head; op != nil && intact; last, op = op, op.next {
			intact = op.prev == last && c.list(op) == l
			listed++
		}
		intact = intact && l.tail == last
	}
	for s := range c.lists {
		walk(&c.lists[s])
	}
	for k := range c.queues.of {
		walk(&c.queues.of[k].waiting)
	}
	walk(&c.throttle.waiting.plain)
	walk(&c.throttle.waiting.resending)
	if want := countFunc(ops, func(op *Op) bool { return c.list(op) != nil }); !intact || listed != want {
		return fmt.Errorf("the state lists hold %d of %d ops; intact: %t", listed, want, intact)
	}
	return nil
}

func checkConns(c *Core) error {
	for _, a := range c.sessions.attachments {
		for _, cn := range a.conns {
			running := 0
			for op := cn.firstOp; op != nil; op = op.nextConn {
				if op.state == opRunning {
					running++
				}
			}
			if err := checkCount("conn.running", cn.running, running); err != nil {
				return err
			}
		}
	}
	return nil
}

func checkOp(op *Op) error {
	var problem string
	switch m := op.repair; {
	case op.Req == nil && m == nil:
		problem = "has neither a request nor a repair"
	case op.state != opRestoring && (m != nil || op.Req.Op.Mutates()) && (!op.lock.held || !op.lock.exclusive):
		problem = "may write without an exclusive lock"
	case op.unbuffered && op.state != opRunning:
		problem = "waits for memory although it is not running"
	case op.active() && op.lock.held && op.lock.blockers > 0:
		problem = "is in flight behind a conflicting op"
	case op.state == opQueued && op.lock.blockers == 0:
		problem = "is queued behind nothing"
	case (op.state == opRepairing) != (m != nil && m.waits > 0):
		problem = "disagrees with its repair's outstanding actions"
	case m != nil && op.Req != nil && m.kind != kindPartial:
		problem = "has a request that its repair cannot answer"
	case op.state == opRunning:
		return checkCount("op.pending", op.pending, unansweredIOs(op, nil))
	default:
		return nil
	}
	return fmt.Errorf("the op at offset %d in state %d %s", op.window.off, op.state, problem)
}

// unansweredIOs counts an op's IOs in flight on one replica, or on all if on is nil.
func unansweredIOs(op *Op, on *Replica) (n int) {
	if op.state != opRunning {
		return 0
	}
	for i := range op.IOs { // by index, because the driver may be writing other fields
		if io := &op.IOs[i]; !io.answered && (on == nil || io.Replica == on) {
			n++
		}
	}
	return n
}

func checkReplicas(c *Core, ops []*Op) error {
	for _, rep := range c.replicas {
		calls := rep.calls()
		busy := c.audit.calls[rep] + countFunc(calls, func(k *call) bool { return k.running })
		for _, op := range ops {
			busy += unansweredIOs(op, rep)
		}
		if rep.busy != busy {
			return fmt.Errorf("busy is %d on disk %s, want %d", rep.busy, rep.Disk, busy)
		}
		if rep.state == replicaResyncing && rep.resync == nil {
			return fmt.Errorf("disk %s is resyncing without a resync", rep.Disk)
		}
	}
	return nil
}

// checkSyncWaiters checks that the replicas will wake the syncing ops, and no others.
func checkSyncWaiters(c *Core, ops []*Op) error {
	syncing := func(op *Op) bool { return op.state == opSyncing }
	pending, waiters, valid := 0, 0, 0
	for _, op := range ops {
		if syncing(op) {
			pending += op.pending
		}
	}
	for _, rep := range c.replicas {
		waiters += len(rep.sync.waiters) + len(rep.sync.next)
		valid += countFunc(rep.sync.waiters, syncing) + countFunc(rep.sync.next, syncing)
	}
	if waiters != pending || valid != pending {
		return fmt.Errorf("ops wait for %d syncs, but there are %d sync waiters, %d of them syncing", pending, waiters, valid)
	}
	return nil
}

// checkRepair checks that a repair has the fields of its kind, and no others.
func checkRepair(m *repair) error {
	var field string
	switch {
	case m.kind == 0:
		field = "kind"
	case (m.old != nil || len(m.stale) > 0) && m.kind != kindPartial:
		field = "old or stale"
	case (m.resyncing != nil) != (m.kind == kindResync):
		field = "resyncing"
	case (m.step != nil) != (m.kind == kindScrub):
		field = "step"
	case (m.verification != nil) != (m.kind == kindDrop):
		field = "verification"
	case m.delays != nil && m.kind != kindSources:
		field = "delays"
	case !m.migrates() && (m.leaving != nil) != (m.kind == kindDrop || m.delays != nil):
		field = "leaving"
	case m.spared && (m.leaving == nil || !m.kind.verifies()):
		field = "spared"
	case m.reversed && m.kind == kindResync:
		field = "reversed"
	default:
		return nil
	}
	return fmt.Errorf("the %s repair at offset %d has an invalid %s", m.kind, m.off, field)
}

// checkRepairOwners checks the counters of the activities that wait for repairs.
func checkRepairOwners(c *Core, repairs []*repair) error {
	n := countFunc(repairs, func(m *repair) bool { return m.kind == kindReconcile })
	err := checkCount("reconciliation.running", c.reconciliation.running, n)
	if c.over != nil { // an ended core discards steps without telling their owners
		return err
	}
	n = countFunc(repairs, func(m *repair) bool { return m.kind == kindScrub })
	err = cmp.Or(err, checkCount("scrub.steps", countFunc(c.scrub.steps, func(t *scrubStep) bool { return !t.ended }), n))
	if v := c.drops.current; v != nil {
		n = countFunc(repairs, func(m *repair) bool { return m.verification == v })
		err = cmp.Or(err, checkCount("verification.running", v.running, n))
	}
	for _, rep := range c.replicas {
		if j := rep.resync; j != nil {
			n = countFunc(repairs, func(m *repair) bool { return m.delays == j || m.resyncing == rep && !m.obsolete() })
			err = cmp.Or(err, checkCount("resync.running", j.running, n))
		}
	}
	return err
}

// checkAction checks that a Check's flags form a valid combination.
func checkAction(action Action) error {
	a, ok := action.(Check)
	if !ok {
		return nil
	}
	valid := !a.Tentative && !a.GiveUp && !a.All && (!a.Cautious || !a.Equal)
	if a.Resync {
		valid = len(a.Targets) == 1 && a.Sequence != 0 && !a.Cautious && !a.Store
	}
	if !valid {
		return fmt.Errorf("a check has contradictory flags: %+v", a)
	}
	return nil
}

// checkReconciliation checks that no live replica is left without a reconciliation. Its dirty bits
// would be cleared, and reads of its extent groups would wait for ever.
func checkReconciliation(c *Core) error {
	for _, rep := range c.replicas {
		if rep.inSync() && rep.state == replicaLive && rep.reconciled == 0 && c.reconciliation.finished() {
			return fmt.Errorf("the reconciliation has finished without disk %s", rep.Disk)
		}
	}
	return nil
}
