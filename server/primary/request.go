package primary

import (
	"github.com/gabion-storage/gabion/internal/base/faultpoint"
	"github.com/gabion-storage/gabion/internal/base/round"
	"github.com/gabion-storage/gabion/server/block"
)

// run executes the non-blocking parts of a request and hands off the rest.
func (v *volume) run(op *Op, s *scratch) {
	if r := op.Req; r.Op == block.OpRead {
		if op.Resumed() || r.Stream.TryReadBuffer(r) {
			v.read(op, s)
		} else {
			s.unbuffered = append(s.unbuffered, op)
		}
		return
	}
	if v.armed(faultpoint.PrimaryWrite) {
		v.spawn(func(s *scratch) {
			if err := v.hit(faultpoint.PrimaryWrite); err != nil {
				fail(op, err, s)
				return
			}
			v.write(op, s)
		})
		return
	}
	v.write(op, s)
}

// read fills the buffer of a read.
func (v *volume) read(op *Op, s *scratch) {
	r := op.Req
	for i := range op.IOs {
		io := &op.IOs[i]
		io.Data = r.Data[io.Offset-r.Offset:][:io.Length]
	}
	// op may be reused as soon as its last IO is handed off.
	for i, left := 0, postRemote(op, s.round); left > 0; i++ {
		io := &op.IOs[i]
		if io.Remote() {
			continue
		}
		left--
		switch {
		case io.Copy == nil:
			clear(io.Data)
			s.finished = append(s.finished, io)
		case s.post(io), s.inline.put(io):
		default:
			io.Copy.Tag.(*lane).put(io)
		}
	}
}

// write reserves space for all IOs of a mutation and then starts them.
func (v *volume) write(op *Op, s *scratch) {
	n := len(op.IOs)
	for i := range n {
		io := &op.IOs[i]
		if err := io.Member.Reserve(&io.IO); err != nil {
			for j := range i {
				op.IOs[j].Member.Release(&op.IOs[j].IO)
			}
			failOne(op, i, err, s)
			return
		}
	}
	for i, left := 0, postRemote(op, s.round); left > 0; i++ {
		io := &op.IOs[i]
		if io.Remote() {
			continue
		}
		left--
		if io.EarlySync {
			io.Copy.Tag.(*lane).sync.early.Store(true)
		}
		switch {
		case syncsInline(io) && s.inline.put(io), s.post(io), s.inline.put(io):
		default:
			io.Copy.Tag.(*lane).put(io)
		}
	}
}

// postRemote sends an op's remote IOs and returns the number of other IOs. If that is 0, the caller
// must not access the op again.
func postRemote(op *Op, in *round.Round) (left int) {
	for i := range op.IOs {
		if !op.IOs[i].Remote() {
			left++
		}
	}
	remote := len(op.IOs) - left
	for i := 0; remote > 0; i++ {
		if io := &op.IOs[i]; io.Remote() {
			remote--
			io.Copy.Tag.(*lane).post(io, in)
		}
	}
	return left
}

// failOne finishes an op that was not executed because its i-th IO failed to start.
func failOne(op *Op, i int, err error, s *scratch) {
	op.IOs[i].Err, op.Undone = err, true
	for k := range op.IOs {
		s.finished = append(s.finished, &op.IOs[k])
	}
}

func fail(op *Op, err error, s *scratch) { failOne(op, 0, err, s) }
