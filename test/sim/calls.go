package sim

import (
	"context"
	"errors"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/primary/core"
	"github.com/gabion-storage/gabion/server/replica/replicaio"
	"github.com/gabion-storage/gabion/server/vfs"
)

// The driver's calls on replicas, and the reads, writes and syncs of clients.

// call makes one call on a replica. It takes effect once after a delay, and is answered after
// another. If the process ends in between, the effect stays but no answer comes. If the link
// breaks, the answer is an error.
func (v *volume) call(k kind, on replicaio.Replica, effect func() error, answer func(error)) {
	begin := v.prepare(k, on, effect, answer)
	handleOf(on).there(v.delay(k), begin)
}

// prepare returns the part of a call that runs on the replica's node.
func (v *volume) prepare(k kind, on replicaio.Replica, effect func() error, answer func(error)) (begin func()) {
	m := handleOf(on)
	return v.blocking(k, m, effect, m.expect(answer))
}

// blocking returns a call that takes effect atomically, once the disk lets it.
func (v *volume) blocking(k kind, m *handle, effect func() error, answer func(error)) (begin func()) {
	d, owner := m.disk, m.disk.host.server
	life := owner.life
	begin = func() {
		d.do(k, func() {
			if owner.life != life || d.host.dead {
				return
			}
			err := effect()
			if errors.Is(err, errWaits) { // a seal that waits
				owner.later(10*time.Millisecond, begin)
				return
			}
			d.reopenIfEnded()
			v.reply(k, m, err, answer)
		})
	}
	return begin
}

// reply sends a call's result to the primary, unless a fault struck in the middle of the call.
func (v *volume) reply(k kind, m *handle, err error, answer func(error)) {
	if !m.disk.host.dead {
		m.here(v.delay(k), func() { answer(err) })
	}
}

// transfer is call for a client's read or write, which the disk's scheduler posts or gives to a
// worker. In both cases, ended then runs on the replica's node.
func (v *volume) transfer(k kind, m *handle, io *block.IO, commit bool, ended, answer func(error)) {
	h := m.disk.host
	life := h.server.life
	answer = m.expect(answer)
	m.loadData(k, int64(len(io.Data)))
	m.there(v.delay(k), func() {
		if h.server.life == life && !h.dead {
			m.start(k, io, commit, func(err error) {
				ended(err)
				v.reply(k, m, err, answer)
			})
		}
	})
}

// ask is a call that waits for no disk.
func (v *volume) ask(on replicaio.Replica, effect func() error, answer func(error)) {
	m := handleOf(on)
	owner := m.disk.host.server
	life := owner.life
	answer = m.expect(answer)
	m.there(v.between(0, 100*time.Microsecond), func() {
		if owner.life == life && !m.disk.host.dead {
			err := effect()
			m.here(0, func() { answer(err) })
		}
	})
}

// delay returns half of an operation's duration. A sync may take effect at once, so it does not
// cover writes made while it runs.
func (v *volume) delay(k kind) time.Duration {
	switch k {
	case reads, writes:
		if v.chance(2) {
			return v.between(0, 100*time.Millisecond)
		}
		return v.between(0, 500*time.Microsecond)
	case syncs:
		if v.chance(50) {
			return 0
		}
		return v.between(0, 8*time.Millisecond)
	}
	return v.between(100*time.Microsecond, 5*time.Millisecond)
}

// run executes an operation that the core started.
func (v *volume) run(op *core.Op) {
	if op.Req.Op == block.OpRead && op.Req.Data == nil && !v.giveBuffer(op) {
		return
	}
	for i := range op.IOs {
		io := &op.IOs[i]
		if op.Req.Op == block.OpRead {
			io.Data = op.Req.Data[io.Offset-op.Req.Offset:][:io.Length]
			continue
		}
		if err := io.Handle.Reserve(&io.IO); err != nil {
			for j := range i {
				op.IOs[j].Handle.Release(&op.IOs[j].IO)
			}
			io.Err, op.Undone = err, true
			for j := range op.IOs {
				v.failed = append(v.failed, &op.IOs[j])
			}
			return
		}
	}
	for i := range op.IOs {
		v.runIO(&op.IOs[i])
	}
}

func (v *volume) runIO(io *core.IO) {
	done := func(err error) {
		io.Err = err
		v.event(func(c *core.Core) { c.Finished(io) })
	}
	switch {
	case io.Replica == nil: // unallocated: zeros
		v.later(0, func() { done(nil) })
	case io.Op == block.OpRead:
		v.read(io, done)
	default:
		if from, isClient := io.Request().Req.Slot.(*conn); isClient && from.drag > 0 {
			v.later(from.drag, func() { v.write(io, done) })
			return
		}
		v.write(io, done)
	}
}

// read uses a private buffer, because data may arrive after the link broke and the request ended.
func (v *volume) read(io *core.IO, done func(error)) {
	v.noteStranded(io)
	m, r, header := handleOf(io.Handle), io.IO, 0
	if m.link == nil {
		header = 16 // the data follows an NBD reply header, so it is not aligned
	}
	r.Data = vfs.AlignedBuffer(header + int(r.Length))[header:]
	v.transfer(reads, m, &r, false, func(error) {}, func(err error) {
		copy(io.Data, r.Data)
		done(err)
	})
}

// write sends a copy of the operation, since it may take effect after its request was answered.
func (v *volume) write(io *core.IO, done func(error)) {
	m, w, r := io.Handle, io.IO, io.Request().Req
	var chained func()
	if io.Chained = io.EarlySync && handleOf(m).chains(w.Sequence); io.Chained {
		chained = v.prepareSync(io.Replica)
	}
	v.transfer(writes, handleOf(m), &w, io.Chained, func(err error) {
		v.effects++
		v.noteWrite(m, r, err)
		v.tracef("disk %d: %s [%d, +%d) seq %d: %s", diskOf(m), w.Op, w.Offset, w.Length, w.Sequence, outcome(err))
		if chained != nil {
			v.count("sync: chained")
			handleOf(m).disk.host.server.later(v.delay(syncs), chained)
		}
	}, done)
}

func (v *volume) prepareSync(rep *core.Replica) (begin func()) {
	m := rep.Handle
	if l := linkOf(m); l != nil {
		l.synced = true
	}
	return v.prepare(syncs, m, func() error {
		handleOf(m).disk.posted.meet(v.id, "a sync")
		var err error
		if g := v.core.Generation(); !handleOf(m).TrySync(g) {
			err = m.Sync(context.Background(), g)
		}
		v.noteSync(m, err)
		v.tracef("disk %d: sync: %s", diskOf(m), outcome(err))
		return err
	}, func(err error) { v.event(func(c *core.Core) { c.Synced(rep, err) }) })
}
