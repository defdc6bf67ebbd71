package link

import (
	"errors"
	"time"

	"github.com/gabion-storage/gabion/server/iosched"
)

// turn is one goroutine's time as the reader of a connection. That goroutine may wait for the disk,
// which saves waking a thread. If it stays blocked, a new goroutine becomes the reader.
type turn struct {
	c     *conn
	batch iosched.Batch // the requests of the connection's own replica
	asked bool          // the batch has called Blocking
}

// relief watches the reader's waits. The connection's mu guards it.
type relief struct {
	timer   *time.Timer
	set     bool   // the timer is running
	count   uint64 // waits that have begun
	busy    uint64 // the number of the one that occupies the reader, or 0
	seen    uint64 // busy when the timer was set
	handOff func() // of that wait
}

// reliefTime is the interval at which a busy reader is checked. A timer per wait would cost as much
// as a worker.
const reliefTime = 10 * time.Millisecond

var errRelieved = errors.New("another goroutine has become the reader")

// batchFor returns the reader's batch for a request to the replica of a link.
func (c *conn) batchFor(link *conn) *iosched.Batch {
	if link != c { // the reader serves other volumes too
		return &c.forwarded
	}
	c.turn.batch.Begin(c.turn)
	return &c.turn.batch
}

// startAll starts all requests that the reader has collected, without waiting for the disk.
func (c *conn) startAll() {
	c.forwarded.Run()
	c.turn.batch.Submit()
	c.turn.batch.HandOff()
}

// beforeRead precedes every read of the socket.
func (c *conn) beforeRead() error {
	if !c.receiving {
		return c.endBatch()
	}
	c.memory.Receiving.End() // the peer may delay flush
	c.flush()
	c.memory.Receiving.Begin()
	return nil
}

// endBatch is a flush that may wait for the disk. The reader must not have consumed a part of the next
// request, so that another reader can continue.
func (c *conn) endBatch() error {
	t := c.turn
	if c.forwarded.Run(); !c.out.empty() {
		t.batch.Submit() // as in flush
	}
	c.sendReplies()
	if t.batch.End(); !t.asked {
		return nil
	}
	t.asked = false
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.turn != t {
		return errRelieved
	}
	c.relief.busy = 0
	return nil
}

// Blocking implements iosched.Caller. The goroutine must not use the reader's state until it has
// checked that it is still the reader.
func (t *turn) Blocking(handOff func()) bool {
	c, r := t.c, &t.c.relief
	t.asked = true
	c.mu.Lock()
	defer c.mu.Unlock()
	r.count++
	r.busy, r.handOff = r.count, handOff
	if !r.set {
		c.watchWait()
	}
	return true
}

// watchWait sets the timer. Called with mu held.
func (c *conn) watchWait() {
	r := &c.relief
	r.set, r.seen = true, r.busy
	if r.timer == nil {
		r.timer = time.AfterFunc(reliefTime, c.relieve)
	} else {
		r.timer.Reset(reliefTime)
	}
}

// relieve starts another reader if one wait has occupied the reader since the timer was set.
func (c *conn) relieve() {
	c.mu.Lock()
	defer c.mu.Unlock()
	switch r := &c.relief; r.busy {
	case 0:
		r.set = false
	case r.seen:
		handOff := r.handOff
		r.set, r.busy, c.turn = false, 0, &turn{c: c}
		c.srv.running.Go(func() {
			handOff()
			c.readOn(nil)
		})
	default:
		c.watchWait()
	}
}
