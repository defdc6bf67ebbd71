package link

import (
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"github.com/gabion-storage/gabion/server/block"
)

// A chained sync is sent together with a write, and begins when that write has ended. Each of the
// two requests has its own reply.

// PostSync starts an asynchronous Sync; see Post.
func (c *Client) PostSync(g block.Generation, done block.Completion) {
	c.PostSyncIn(nil, g, done)
}

// ChainsSyncs reports whether the server's release supports PostThenSync.
func (c *Client) ChainsSyncs() bool { return c.version >= chainVersion }

// PostThenSync posts a write, and a sync that the replica begins when the write has succeeded or
// failed. See Post.
func (c *Client) PostThenSync(io *block.IO, written, synced block.Completion) {
	c.PostThenSyncIn(nil, io, written, synced)
}

// checkChain is check for a request that a chained sync follows.
func (c *Client) checkChain(r *request) error {
	if r.op != opWrite || !c.ChainsSyncs() {
		return fmt.Errorf("%w: the server of disk %s cannot chain a sync to this request", block.ErrUnsupported, c.hello.Disk)
	}
	return r.check()
}

// syncFollows reports whether the next request is this write's chained sync.
func (r *request) syncFollows() bool { return r.op == opWrite && r.flags&flagSyncFollows != 0 }

var errChain = fmt.Errorf("%w: a chained sync must directly follow the write that announces it", block.ErrInvalid)

// dispatch starts an admitted job that may block. A write waits for its chained sync, so that one
// goroutine executes both. An error ends the reader.
func (c *conn) dispatch(j *job) error {
	switch {
	case j.syncFollows():
		c.chained = j
	case j.op == opChainedSync:
		write := c.chained
		write.then, c.chained = j, nil
		if write.link == c {
			return c.runChain(write)
		}
		if !c.post(write) {
			c.handOver(write)
		}
	case !c.post(j):
		c.handOver(j)
	}
	return nil
}

// relief lets the reader execute a write and its chained sync, which saves waking a thread. If they
// take long, another goroutine becomes the reader. The connection's mu guards all fields but slow.
type relief struct {
	slow  atomic.Bool // the last chain took longer than cacheTime
	timer *time.Timer
	set   bool   // the timer is running
	count uint64 // chains that a reader has begun
	busy  uint64 // the number of the one that occupies the reader, or 0
	seen  uint64 // busy when the timer was set
}

// reliefTime is the interval at which a busy reader is checked. A timer per chain would cost as much
// as a worker.
const reliefTime = 10 * time.Millisecond

var errRelieved = errors.New("another goroutine has become the reader")

// runChain executes a write and its chained sync: on the reader if the disk is fast and nothing else
// is to be done, and otherwise on a worker.
func (c *conn) runChain(write *job) error {
	r := &c.relief
	c.flush()
	c.mu.Lock()
	if r.slow.Load() || c.requests > 2 || !c.in.drained() || c.faultArmed() {
		c.mu.Unlock()
		c.handOver(write)
		return nil
	}
	r.count++
	number := r.count
	r.busy = number
	c.workers++
	if !r.set {
		c.watchChain()
	}
	c.mu.Unlock()

	c.run(write)

	c.mu.Lock()
	defer c.mu.Unlock()
	c.workers--
	c.ended.Broadcast()
	if r.busy != number {
		return errRelieved
	}
	r.busy = 0
	return nil
}

// watchChain sets the timer. Called with mu held.
func (c *conn) watchChain() {
	r := &c.relief
	r.set, r.seen = true, r.busy
	if r.timer == nil {
		r.timer = time.AfterFunc(reliefTime, c.relieve)
	} else {
		r.timer.Reset(reliefTime)
	}
}

// relieve starts another reader if one chain has occupied the reader since the timer was set.
func (c *conn) relieve() {
	c.mu.Lock()
	defer c.mu.Unlock()
	switch r := &c.relief; r.busy {
	case 0:
		r.set = false
	case r.seen:
		r.set, r.busy = false, 0
		c.srv.running.Go(func() { c.readOn(nil) })
	default:
		c.watchChain()
	}
}
