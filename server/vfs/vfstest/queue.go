package vfstest

import (
	"errors"
	"math/rand/v2"
	"slices"
	"sync"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/vfs"
)

// Queue simulates a device's queue of asynchronous reads and writes. It starts no goroutine, so a
// seed and the order of the calls determine a run. Set its fields while no file is in use.
//
// Submit(false) leaves transfers in flight until the owner completes them. Submit(true) completes
// the transfers that it starts, in random order, because its caller may be about to wait for them.
// A transfer takes effect when it completes, or partly at an Advance. A sync therefore cannot be
// relied on to cover a write in flight.
type Queue struct {
	// One in DeclineOneIn posts is declined, as by a full ring. One in FailOneIn transfers fails
	// after moving a random part of its data. Zero means never.
	DeclineOneIn, FailOneIn int
	// Keep, if set, selects the transfers that Submit(true) leaves in flight too.
	Keep func(Op) bool
	// Started, if set, is called in Submit for each transfer that it leaves in flight.
	Started func(*Transfer)

	mu       sync.Mutex
	random   *rand.Rand
	inFlight []*Transfer // oldest first
}

// NewQueue returns an empty queue whose choices follow from seed.
func NewQueue(seed uint64) *Queue { return &Queue{random: rand.New(rand.NewPCG(seed, 0))} }

// Inject is like the function Inject, but posted reads and writes go through q.
func (q *Queue) Inject(fs vfs.FS, hook Hook) vfs.FS { return &hookFS{fs, hook, q} }

// InFlight returns the transfers that have been submitted and not completed, oldest first.
func (q *Queue) InFlight() []*Transfer {
	q.mu.Lock()
	defer q.mu.Unlock()
	return slices.Clone(q.inFlight)
}

// Advance moves a random part of the data of each transfer in flight, without calling the hook.
// Call it before Mem.Crash or Mem.Kill. It must not run in parallel with Complete.
func (q *Queue) Advance() {
	for _, t := range q.InFlight() {
		t.advance()
	}
}

// Complete ends transfers in the given order. Like the real ring, it calls Complete on all their
// completions and then Settle on each. It skips a transfer that is no longer in flight.
func (q *Queue) Complete(batch ...*Transfer) {
	var ended []*Transfer
	for _, t := range batch {
		if q.remove(t) {
			t.done.Complete(t.finish())
			ended = append(ended, t)
		}
	}
	for _, t := range ended {
		t.done.Settle()
	}
}

func (q *Queue) remove(t *Transfer) bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	n := slices.Index(q.inFlight, t)
	if n >= 0 {
		q.inFlight = slices.Delete(q.inFlight, n, n+1)
	}
	return n >= 0
}

func (q *Queue) submit(batch []*Transfer, wait bool) {
	q.mu.Lock()
	q.inFlight = append(q.inFlight, batch...)
	q.mu.Unlock()
	var awaited []*Transfer
	for _, t := range batch {
		if wait && (q.Keep == nil || !q.Keep(t.Op)) {
			awaited = slices.Insert(awaited, q.intN(len(awaited)+1), t)
		} else if q.Started != nil {
			q.Started(t)
		}
	}
	q.Complete(awaited...)
}

func (q *Queue) intN(n int) int {
	q.mu.Lock()
	defer q.mu.Unlock()
	return q.random.IntN(n)
}

func (q *Queue) oneIn(n int) bool { return n > 0 && q.intN(n) == 0 }

// Transfer is a posted read or write.
type Transfer struct {
	Op

	file  *poster
	move  func([]byte, int64) (int, error) // ReadAt or WriteAt, without the hook
	data  []byte
	moved int // bytes
	done  block.Completion

	durable bool
}

func (t *Transfer) advance() {
	blocks := (len(t.data) - t.moved) / memBlock
	_ = t.moveUpTo(t.moved + t.file.queue.intN(blocks+1)*memBlock) // finish repeats what has failed
}

func (t *Transfer) moveUpTo(end int) error {
	if end <= t.moved {
		return nil
	}
	n, err := t.move(t.data[t.moved:end], t.Offset+int64(t.moved))
	t.moved += n
	return err
}

// finish moves the remaining data. As package vfs specifies, its error does not reveal the cause,
// unless the device has failed a durable write.
func (t *Transfer) finish() error {
	err := t.file.call(t.Op)
	switch q := t.file.queue; {
	case err != nil:
		_ = t.moveUpTo(min(shortOf(err), len(t.data))) // it fails anyway
	case q.oneIn(q.FailOneIn):
		t.advance()
		err = vfs.ErrWouldBlock
	default:
		if err = t.moveUpTo(len(t.data)); err == nil && t.durable {
			err = t.sync()
		}
	}
	if err == nil || t.durable && errors.Is(err, block.ErrIO) {
		return err
	}
	return vfs.ErrWouldBlock
}

// sync ends a durable write. In memory, it makes no other write durable.
func (t *Transfer) sync() error {
	op := t.Op
	op.Kind = "datasync"
	if err := t.file.call(op); err != nil {
		return err
	}
	if f, ok := t.file.file.(*memFile); ok {
		return f.syncRange(t.Offset, t.Length)
	}
	return t.file.file.Datasync()
}

// poster implements the asynchronous methods of a file with its blocking ones. It is nil unless the
// file is direct.
type poster struct {
	file    vfs.File
	name    string
	hook    Hook // may be nil
	queue   *Queue
	unowned bool // nobody else can complete the transfers, so every Submit does

	mu     sync.Mutex
	posted []*Transfer
}

func newPoster(file vfs.File, name string, flag vfs.Flag, hook Hook, q *Queue) *poster {
	if flag&vfs.Direct == 0 {
		return nil
	}
	p := &poster{file: file, name: name, hook: hook, queue: q, unowned: q == nil}
	if p.unowned {
		p.queue = NewQueue(0)
	}
	return p
}

func (p *poster) call(op Op) error {
	if p.hook == nil {
		return nil
	}
	return p.hook(op)
}

func (p *poster) read(data []byte, off int64, c block.Completion) bool {
	return p != nil && p.post("read", off, &Transfer{move: p.file.ReadAt, data: data, done: c})
}

func (p *poster) write(data []byte, off int64, c block.Completion, durable bool) bool {
	return p != nil && p.post("write", off, &Transfer{move: p.file.WriteAt, data: data, done: c, durable: durable})
}

func (p *poster) post(kind string, off int64, t *Transfer) bool {
	if len(t.data) == 0 || p.queue.oneIn(p.queue.DeclineOneIn) {
		return false
	}
	t.Op, t.file = Op{Kind: kind, Name: p.name, Offset: off, Length: int64(len(t.data)), Posted: true}, p
	p.mu.Lock()
	defer p.mu.Unlock()
	p.posted = append(p.posted, t)
	return true
}

func (p *poster) submit(wait bool) {
	if p == nil {
		return
	}
	p.mu.Lock()
	batch := p.posted
	p.posted = nil
	p.mu.Unlock()
	if len(batch) > 0 {
		p.queue.submit(batch, wait || p.unowned)
	}
}
