package core

import (
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
)

// A read that has waited for memory keeps that memory until it is answered, and later reads may wait
// for it. So it must not wait for anything that waits for those reads.

// The memory may belong to a read that waits for the replica to be sealed again.
func TestReadThatWaitsForMemoryNeedsNoReplica(t *testing.T) {
	m := newMirrored(t)
	read := m.read(0, 4*kib)
	m.c.LacksBuffer(read)
	if m.tick(2 * LateTicks); m.fast.liveness.still > 0 || m.fast.busy > 0 {
		t.Fatalf("the replica has stood still for %d ticks, with %d calls", m.fast.liveness.still, m.fast.busy)
	}
	m.c.Finished(&read.IOs[0])
	if m.pump(); len(m.done) > 0 || len(m.ops) != 2 || read.IOs[0].Replica != m.fast {
		t.Errorf("with its buffer, the read was answered: %t, or not started again", len(m.done) > 0)
	}
}

// A handover waits for running reads, and those may wait for the memory of this one.
func TestReadThatWaitedForMemoryRunsDuringAHandover(t *testing.T) {
	m := newMirrored(t)
	read := m.read(0, 4*kib)
	m.c.LacksBuffer(read)
	m.c.HandOver()
	m.c.Finished(&read.IOs[0])
	if m.pump(); len(m.ops) != 2 {
		t.Error("the read keeps its memory until the handover ends")
	}
}

func TestReadThatWaitedForMemoryPassesItsQueueDuringAHandover(t *testing.T) {
	for name, yieldsFirst := range map[string]bool{"it yields before": true, "it gets its memory afterwards": false} {
		t.Run(name, func(t *testing.T) {
			m := newMirrored(t)
			first := m.read(0, minWindow)
			m.c.LacksBuffer(first)
			m.read(minWindow, minWindow) // fills the window
			if !yieldsFirst {
				m.c.HandOver()
			}
			m.c.Finished(&first.IOs[0])
			if m.pump(); yieldsFirst {
				m.c.HandOver()
			}
			if m.pump(); first.state != opRunning {
				t.Error("the read keeps its memory until the handover ends")
			}
		})
	}
}

// A repair that waited for such a read could block the read that has the memory.
func TestRepairOvertakesAReadThatWaitsForMemory(t *testing.T) {
	m := newMirrored(t)
	read := m.read(0, 4*kib)
	m.c.reconciliation.running++
	m.c.startRepair(reconcileRepair(0, 256*kib))
	m.pump()
	repair := m.c.lists[opQueued].head
	m.hold = func(Action) bool { return true }
	m.c.LacksBuffer(read)
	if m.pump(); repair.state != opRepairing {
		t.Fatal("the repair waits for the read")
	}
	m.c.Finished(&read.IOs[0])
	if m.pump(); read.state != opQueued {
		t.Error("the read does not wait for the repair")
	}
}

// A repair may reuse the op of a read whose connection closed while it waited for memory.
func TestRunningRepairIsNotOvertaken(t *testing.T) {
	m := newMirrored(t)
	read := m.read(0, 4*kib)
	m.c.LacksBuffer(read)
	read.Err = block.ErrShutdown
	m.c.Finished(&read.IOs[0])
	m.hold = func(Action) bool { return true }
	for range 2 {
		m.c.reconciliation.running++
		m.c.startRepair(reconcileRepair(0, 256*kib))
		m.pump()
	}
	if m.c.overtake(); m.c.count[opRepairing] != 1 || m.c.count[opQueued] != 1 {
		t.Errorf("%d repairs run, and %d wait", m.c.count[opRepairing], m.c.count[opQueued])
	}
}
