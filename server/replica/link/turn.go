package link

import (
	"errors"

	"github.com/gabion-storage/gabion/server/iosched"
)

// turn is one goroutine's time as the reader of a connection. That goroutine may wait for the disk,
// which saves waking a thread. If it stays blocked, a new goroutine becomes the reader.
type turn struct {
	c     *conn
	batch iosched.Batch // the requests of the connection's own replica
	wait  uint64        // for the connection's relief, once the batch has called Blocking; otherwise 0

	handOff func() // of that wait
	replace func() // relieve, stored so that passing it does not allocate
}

func newTurn(c *conn) *turn {
	t := &turn{c: c}
	t.replace = t.relieve
	return t
}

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
	t.batch.End()
	wait := t.wait
	if t.wait = 0; wait != 0 && c.relief.End(wait) {
		return errRelieved
	}
	return nil
}

// Blocking implements iosched.Caller. The goroutine must not use the reader's state until it has
// checked that it is still the reader.
func (t *turn) Blocking(handOff func()) bool {
	t.handOff = handOff
	t.wait = t.c.relief.Begin(t.replace)
	return true
}

// relieve starts another reader.
func (t *turn) relieve() {
	c := t.c
	c.turn = newTurn(c)
	c.srv.running.Go(func() {
		t.handOff()
		c.readOn(nil)
	})
}
