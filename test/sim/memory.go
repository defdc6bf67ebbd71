package sim

import (
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/primary/core"
)

// readMemory models the tightest memory budget: a connection has a buffer for one read, which keeps
// it until it is answered.
type readMemory struct {
	holder  *block.Request
	waiting []*core.Op
}

// giveBuffer gives a started read its buffer. It returns false if the read must wait for one.
func (v *volume) giveBuffer(op *core.Op) bool {
	r := op.Req
	if m := &r.Slot.(*conn).memory; v.switches.tightMemory {
		if m.holder != nil {
			v.count("read: waits for memory")
			m.waiting = append(m.waiting, op)
			v.core.LacksBuffer(op)
			return false
		}
		m.holder = r
	}
	r.Data = make([]byte, r.Length)
	return true
}

// passBuffer gives the buffer of an answered read to the next one, which the core then starts again.
func (v *volume) passBuffer(answered *block.Request) {
	c := answered.Slot.(*conn)
	m := &c.memory
	if m.holder != answered {
		return
	}
	if m.holder = nil; len(m.waiting) == 0 {
		return
	}
	op := m.waiting[0]
	m.holder, m.waiting = op.Req, m.waiting[1:]
	if op.Req.Data = make([]byte, op.Req.Length); !c.served {
		op.Err = block.ErrShutdown
	}
	for i := range op.IOs {
		v.failed = append(v.failed, &op.IOs[i])
	}
}
