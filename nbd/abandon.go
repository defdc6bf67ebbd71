package nbd

import (
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/budget"
)

// A failed Device returns its requests only when its disk does. See RELAY.md, A hung Device.

// abandonTime is how long the mover waits for a failed Device before it resends without it.
const abandonTime = time.Second

// lent holds the requests that the current Device has, guarded by the connection's mu.
type lent struct {
	newest *request
	// abandoned counts the Devices that were given up. A call on one of them is no longer in busy.
	abandoned int
}

// loan is a request's part of lent.
type loan struct {
	older, newer *request
	abandoned    bool // a copy was resent; only the memory is left to release
}

// lend records a batch that is about to be submitted, and the call of Submit. It returns the
// argument for endCall. Called with mu held.
func (c *conn) lend(batch []*block.Request) (device int) {
	for _, br := range batch {
		r := c.own(br)
		if r.older = c.lent.newest; r.older != nil {
			r.older.newer = r
		} else {
			c.srv.crowd.enter(time.Duration(r.Start))
		}
		c.lent.newest = r
	}
	c.busy += 1 + len(batch)
	return c.lent.abandoned
}

// takeBack records that the current Device has completed a request. Called with mu held.
func (c *conn) takeBack(r *request) {
	if r.older != nil {
		r.older.newer = r.newer
	}
	if r.newer != nil {
		r.newer.older = r.older
	} else {
		c.lent.newest = r.older
	}
	if c.lent.newest == nil {
		c.srv.crowd.leave()
	}
	r.older, r.newer = nil, nil
	c.release()
}

// endCall records that a call on a Device has returned. Called with mu held.
func (c *conn) endCall(device int) {
	if device == c.lent.abandoned {
		c.release()
	}
}

// awaitDevice waits until the Device has no calls or requests. It returns false if it has abandoned
// a failed Device instead. Called with mu held.
func (c *conn) awaitDevice() (drained bool) {
	for c.busy > 0 {
		late := false
		timer := time.AfterFunc(abandonTime, func() {
			c.mu.Lock()
			defer c.mu.Unlock()
			late = true
			c.room.Broadcast()
		})
		for c.busy > 0 && !late {
			c.room.Wait()
		}
		timer.Stop()
		if c.busy > 0 && c.failover.cause != nil && c.reason == nil {
			c.abandon()
			return false
		}
	}
	return true
}

// abandon queues copies of the Device's requests for the next one. The originals keep their memory,
// which the kernel may still use, but not their budget. Called with mu held.
func (c *conn) abandon() {
	for r := c.lent.newest; r != nil; r = r.older {
		again := c.srv.requests.Get().(*request)
		again.Request = block.Request{
			Op: r.Op, FUA: r.FUA, NoHole: r.NoHole, Offset: r.Offset, Length: r.Length, Stream: c, Cookie: r.Cookie, Start: r.Start,
		}
		again.command, again.observed, again.submitted, again.turn = r.command, r.observed, true, r.turn
		if r.Op == block.OpWrite && r.Length > 0 {
			again.buf, again.taken, r.taken = c.srv.pools.Get(len(r.Data)), r.taken, budget.Grant{}
			again.Data = append(again.buf.Data[:0:len(r.Data)], r.Data...)
		}
		r.taken.Release()
		r.abandoned = true
		c.moving.waiting = append(c.moving.waiting, again)
	}
	if c.lent.newest != nil {
		c.srv.crowd.leave()
	}
	c.lent, c.busy = lent{abandoned: c.lent.abandoned + 1}, 0
	c.room.Broadcast()
	if c.role.between && !c.role.blocking { // the Device blocks the reader without having asked
		c.role.blocking, c.role.handOff = true, func() {}
		c.srv.running.Go(c.takeOver)
	}
	c.handReplies()
}
