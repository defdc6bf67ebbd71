package primary

import (
	"errors"

	"github.com/gabion-storage/gabion/internal/base/faultpoint"
	"github.com/gabion-storage/gabion/internal/base/round"
	"github.com/gabion-storage/gabion/server/block"
)

// run executes the non-blocking parts of a request and hands off the rest.
func (v *volume) run(op *Op, s *scratch) {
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
		if failed, err := reserve(op, s.inline.stream != nil); !errors.Is(err, errMustWait) {
			v.write(op, failed, err, s)
			return
		}
	}
	v.spawn(func(s *scratch) {
		failed, err := 0, v.hit(faultpoint.PrimaryWrite)
		if err == nil {
			failed, err = reserve(op, true)
		}
		v.write(op, failed, err, s)
	})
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

// quickReserver is a Member whose Reserve may wait for its disk.
type quickReserver interface {
	// TryReserve is a Reserve that does not wait. If it returns false, it had no effect.
	TryReserve(io *block.IO) bool
}

var errMustWait = errors.New("reserving space would wait for a disk")

// reserve reserves space for all IOs of a mutation, or for none. With an error it returns the index
// of the IO that caused it.
func reserve(op *Op, wait bool) (failed int, err error) {
	for i := range op.IOs {
		io := &op.IOs[i]
		if err = io.Copy.Tag.(*lane).reserve(io, wait); err != nil {
			for j := range i {
				op.IOs[j].Member.Release(&op.IOs[j].IO)
			}
			return i, err
		}
	}
	return 0, nil
}

// reserve reserves space for one IO. Only one thread of a lane waits for its disk.
func (l *lane) reserve(io *IO, wait bool) error {
	switch quick, mayWait := io.Member.(quickReserver); {
	case !mayWait:
		return io.Member.Reserve(&io.IO)
	case quick.TryReserve(&io.IO):
		return nil
	case !wait:
		return errMustWait
	}
	l.reserving.Lock()
	defer l.reserving.Unlock()
	return io.Member.Reserve(&io.IO)
}

// write starts the IOs of a mutation, unless reserve has returned an error.
func (v *volume) write(op *Op, failed int, err error, s *scratch) {
	if err != nil {
		failOne(op, failed, err, s)
		return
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
