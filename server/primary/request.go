package primary

import (
	"errors"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/faultpoint"
	"github.com/gabion-storage/gabion/server/primary/core"
)

// run starts the IOs of a request.
func (v *volume) run(op *core.Op, s *scratch) {
	if r := op.Req; r.Op == block.OpRead {
		if op.Resumed() || r.Data != nil || r.Stream.TryReadBuffer(r) { // it may have waited for its buffer
			v.read(op, s)
		} else {
			s.unbuffered = append(s.unbuffered, op)
		}
		return
	}
	if !v.armed(faultpoint.PrimaryWrite) {
		// Only a stream's own goroutine may wait. Any other serves more volumes.
		if failed, err := reserve(op, s, s.ofStream); !errors.Is(err, errMustWait) {
			v.write(op, failed, err, s)
			return
		}
	}
	v.spawn(func(s *scratch) {
		failed, err := 0, v.hit(faultpoint.PrimaryWrite)
		if err == nil {
			failed, err = reserve(op, s, true)
		}
		v.write(op, failed, err, s)
	})
}

// read fills the buffer of a read.
func (v *volume) read(op *core.Op, s *scratch) {
	r := op.Req
	for i := range op.IOs {
		io := &op.IOs[i]
		io.Data = r.Data[io.Offset-r.Offset:][:io.Length]
	}
	start(op, s)
}

var errMustWait = errors.New("reserving space would wait for a disk")

// reserve reserves space for all IOs of a mutation, or for none. With an error it returns the index
// of the IO that caused it.
func reserve(op *core.Op, s *scratch, wait bool) (failed int, err error) {
	for i := range op.IOs {
		io := &op.IOs[i]
		if err = io.Replica.Tag.(*lane).reserve(io, s, wait); err != nil {
			for j := range i {
				op.IOs[j].Handle.Release(&op.IOs[j].IO)
			}
			return i, err
		}
	}
	return 0, nil
}

// reserve reserves space for one IO. Only one thread of a lane waits for its disk.
func (l *lane) reserve(io *core.IO, s *scratch, wait bool) error {
	switch {
	case io.Handle.TryReserve(&io.IO):
		return nil
	case !wait:
		return errMustWait
	}
	s.batch.Submit() // its IOs may be for other disks
	l.reserving.Lock()
	defer l.reserving.Unlock()
	return io.Handle.Reserve(&io.IO)
}

// write starts the IOs of a mutation. If reserve has returned an error for the IO at index failed, it
// finishes them all unexecuted.
func (v *volume) write(op *core.Op, failed int, err error, s *scratch) {
	if err == nil {
		start(op, s)
		return
	}
	op.IOs[failed].Err, op.Undone = err, true
	for i := range op.IOs {
		s.finished = append(s.finished, &op.IOs[i])
	}
}

// start starts the IOs of an op, the remote ones first because they take longest. The op may be
// reused as soon as its last IO has started.
func start(op *core.Op, s *scratch) {
	ios, left := op.IOs, len(op.IOs)
	for _, remote := range [...]bool{true, false} {
		for i := 0; i < len(ios) && left > 0; i++ {
			io := &ios[i]
			if io.Remote() != remote {
				continue
			}
			left--
			if io.Replica == nil { // a read of an unallocated range
				clear(io.Data)
				s.finished = append(s.finished, io)
			} else {
				io.Replica.Tag.(*lane).start(io, &s.batch)
			}
		}
	}
}
