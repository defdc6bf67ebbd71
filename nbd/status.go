package nbd

import (
	"encoding/binary"
	"fmt"
	"sync"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/buffer"
	"github.com/gabion-storage/gabion/nbd/wire"
)

const (
	allocationID = uint32(1) // context id of base:allocation on every connection
	maxStatus    = 16384     // descriptors in one reply
)

// statusQueue holds a connection's BLOCK_STATUS requests. They may need disk I/O, so a separate
// goroutine serves them one at a time and exits when the queue is empty.
type statusQueue struct {
	mu      sync.Mutex
	waiting []*request
	running bool
	done    sync.WaitGroup
}

// next takes the first request; nil ends the goroutine.
func (q *statusQueue) next() *request {
	q.mu.Lock()
	defer q.mu.Unlock()
	if len(q.waiting) == 0 {
		q.running, q.waiting = false, nil
		return nil
	}
	r := q.waiting[0]
	q.waiting = q.waiting[1:]
	return r
}

// askStatus queues a checked BLOCK_STATUS.
func (c *conn) askStatus(r *request, h wire.Request) error {
	r.Offset, r.Length = int64(h.Offset), int64(h.Length)
	r.reqOne = h.Flags&wire.CmdFlagReqOne != 0
	if err := c.enterOne(r); err != nil {
		return err
	}
	q := &c.status
	q.mu.Lock()
	defer q.mu.Unlock()
	q.waiting = append(q.waiting, r)
	if !q.running {
		q.running = true
		q.done.Go(c.answerStatus)
	}
	return nil
}

func (c *conn) answerStatus() {
	for r := c.status.next(); r != nil; r = c.status.next() {
		limit := maxStatus
		if r.reqOne {
			limit = 1
		}
		var found []block.Status
		if found, r.Err = c.queryStatus(r.Offset, r.Length, limit); r.Err == nil {
			r.Err = c.describe(r, found)
		}
		c.complete(r)
	}
}

// queryStatus asks the Device on another goroutine, because its disk may hang. If the Device is
// abandoned meanwhile, the whole range counts as data, which is always a valid answer.
func (c *conn) queryStatus(off, length int64, limit int) ([]block.Status, error) {
	dev, device := c.use()
	if dev == nil {
		return nil, errShutdown
	}
	var answer struct { // guarded by mu
		found []block.Status
		err   error
		given bool
	}
	c.srv.running.Go(func() {
		found, err := dev.Status(nil, off, length, limit)
		c.mu.Lock()
		defer c.mu.Unlock()
		answer.found, answer.err, answer.given = found, err, true
		c.endCall(device)
		c.room.Broadcast()
	})
	c.mu.Lock()
	defer c.mu.Unlock()
	for !answer.given {
		if device != c.lent.abandoned {
			return []block.Status{{Length: length}}, nil
		}
		c.room.Wait()
	}
	return answer.found, answer.err
}

// describe encodes the descriptors of r's range as its reply payload. It merges adjacent
// descriptors with equal flags and clips the last one to the range.
func (c *conn) describe(r *request, found []block.Status) error {
	taken, err := await(&c.memory.Replies, buffer.SizeOf(int64(4+8*len(found))))
	if err != nil {
		return err
	}
	r.taken, r.buf = taken, c.srv.pools.Get(4+8*len(found))
	be := binary.BigEndian
	p, left := be.AppendUint32(r.buf.Data[:0], allocationID), r.Length
	for _, s := range found {
		length, flags := min(s.Length, left), statusFlags(s)
		switch last := len(p) - 8; {
		case length == 0:
		case last > 0 && be.Uint32(p[last+4:]) == flags:
			be.PutUint32(p[last:], be.Uint32(p[last:])+uint32(length))
		default:
			p = be.AppendUint32(be.AppendUint32(p, uint32(length)), flags)
		}
		left -= length
	}
	if left == r.Length {
		return fmt.Errorf("nbd: the device returned no block status for %d bytes at %d: %w", r.Length, r.Offset, block.ErrIO)
	}
	r.Data = p
	return nil
}

func statusFlags(s block.Status) (flags uint32) {
	if s.Hole {
		flags |= wire.StatusHole
	}
	if s.Zero {
		flags |= wire.StatusZero
	}
	return flags
}
