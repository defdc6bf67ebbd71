package consensus

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"sync"
	"sync/atomic"

	hraft "github.com/hashicorp/raft"

	"github.com/gabion-storage/gabion/internal/block"
)

// fsm is the machine as the library drives it, from its FSM goroutine.
type fsm struct {
	machine       Machine
	applied       watermark
	count         atomic.Int64 // commands applied by this process
	wakeCompactor func()       // called after each batch
	// fail receives the first fatal error.
	fail func(error)

	err atomic.Pointer[error] // set once: nothing is applied, snapshot or restored any more
}

// halted is the response to a command that was committed and not applied.
type halted struct{ err error }

func (f *fsm) failure() error {
	if err := f.err.Load(); err != nil {
		return *err
	}
	return nil
}

func (f *fsm) halt(err error) {
	if f.err.CompareAndSwap(nil, &err) {
		f.fail(err)
	}
}

// Apply implements hraft.FSM; the library calls ApplyBatch instead.
func (f *fsm) Apply(l *hraft.Log) any { return f.ApplyBatch([]*hraft.Log{l})[0] }

// ApplyBatch implements hraft.BatchingFSM. Configuration entries come along,
// so that the applied index has no gaps.
func (f *fsm) ApplyBatch(logs []*hraft.Log) []any {
	responses := make([]any, len(logs))
	for i, l := range logs {
		if err := f.failure(); err != nil {
			responses[i] = halted{err}
			continue
		}
		if l.Type == hraft.LogCommand {
			responses[i] = f.apply(l)
		}
		if f.failure() == nil {
			f.applied.advance(l.Index)
		}
	}
	f.wakeCompactor()
	return responses
}

func (f *fsm) apply(l *hraft.Log) any {
	command, err := unwrap(l.Index, l.Data)
	var response any
	if err == nil {
		response, err = f.machine.Apply(l.Index, command)
	}
	if err != nil {
		f.halt(err)
		return halted{err}
	}
	f.count.Add(1)
	return response
}

// Snapshot implements hraft.FSM.
func (f *fsm) Snapshot() (hraft.FSMSnapshot, error) {
	if err := f.failure(); err != nil {
		return nil, err
	}
	return image{f.machine.Snapshot()}, nil
}

// Restore implements hraft.FSM. The file's checksum held, so an error here is
// a newer format or a defect: falling back would only hide it.
func (f *fsm) Restore(r io.ReadCloser) error {
	if err := f.failure(); err != nil {
		return err
	}
	err := errors.Join(f.machine.Restore(r), r.Close())
	if err != nil {
		f.halt(err)
	}
	f.wakeCompactor()
	return err
}

type image struct{ write func(io.Writer) error }

// Persist implements hraft.FSMSnapshot; the library closes or cancels the sink.
func (i image) Persist(sink hraft.SnapshotSink) error { return i.write(sink) }

// Release implements hraft.FSMSnapshot.
func (i image) Release() {}

// watermark is an index that only grows, and can be waited for. It is that of
// the newest entry the machine has seen, or of a barrier: raft's own entries
// at a follower do not count.
type watermark struct {
	mu      sync.Mutex
	index   uint64
	changed signal
}

func (w *watermark) advance(index uint64) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if index <= w.index {
		return
	}
	w.index = index
	w.changed.fire()
}

// wait returns when the index has reached at least index, or ctx or quit ended.
func (w *watermark) wait(ctx context.Context, index uint64, quit <-chan struct{}) bool {
	for {
		w.mu.Lock()
		if w.index >= index {
			w.mu.Unlock()
			return true
		}
		changed := w.changed.wait()
		w.mu.Unlock()
		select {
		case <-changed:
		case <-ctx.Done():
			return false
		case <-quit:
			return false
		}
	}
}

// Machine is the state machine that is replicated. Apply, Snapshot and Restore
// are called from one goroutine at a time.
type Machine interface {
	// Apply applies one committed command. The response goes to the proposer
	// and carries the machine's refusals. An error means the machine cannot
	// apply the command at all (a newer feature level, an undecodable entry):
	// then nothing may have changed, and the node halts.
	Apply(index uint64, command []byte) (response any, err error)
	// Snapshot returns a function that writes the state as it is now. It is
	// quick; the function runs beside later calls of Apply, or never.
	Snapshot() (write func(io.Writer) error)
	// Restore replaces the state by a written one, wholly or not at all.
	Restore(r io.Reader) error
}

const (
	envelopeFormat = 1
	envelopeSize   = 5
)

func castagnoli(b []byte) uint32 { return crc32.Checksum(b, crc32.MakeTable(crc32.Castagnoli)) }

// wrap puts a command into its envelope, as it is stored in the log.
func wrap(command []byte) []byte {
	b := make([]byte, envelopeSize+len(command))
	b[0] = envelopeFormat
	binary.LittleEndian.PutUint32(b[1:], castagnoli(command))
	copy(b[envelopeSize:], command)
	return b
}

// unwrap is the command in a log entry, checked.
func unwrap(index uint64, b []byte) ([]byte, error) {
	if len(b) < envelopeSize {
		return nil, fmt.Errorf("%w: log entry %d has %d bytes", block.ErrCorrupt, index, len(b))
	}
	if b[0] != envelopeFormat {
		return nil, fmt.Errorf("%w: log entry %d has envelope %d, this binary knows %d: start the newer binary",
			block.ErrFormat, index, b[0], envelopeFormat)
	}
	command := b[envelopeSize:]
	if castagnoli(command) != binary.LittleEndian.Uint32(b[1:]) {
		return nil, fmt.Errorf("%w: log entry %d does not match its checksum", block.ErrCorrupt, index)
	}
	return command, nil
}
