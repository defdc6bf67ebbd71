package link

import (
	"fmt"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/budget"
	"github.com/gabion-storage/gabion/internal/buffer"
	"github.com/gabion-storage/gabion/internal/socket"
)

// This file is a link's use of the server's memory budget. See "Flow control" in DESIGN.md. Requests
// on a trunk's channels take nothing from it, and so never wait.

var errClosing = fmt.Errorf("%w: the connection is closing", block.ErrUnavailable)

// joinBudget gives a connection access to the memory of its replica.
func (c *conn) joinBudget() {
	o := budget.Options{Source: budget.Link, Volume: c.volume, Disk: c.disk, Done: c.ctx.Done(), Evict: c.evict}
	if tcp, ok := c.nc.(*socket.Conn); ok {
		o.Socket, _ = tcp.SyscallConn() // fails only if the connection has ended
	}
	c.memory = c.srv.cfg.Budget.Join(o)
}

func (c *conn) evict() {
	c.srv.cfg.Log.Warn("closing a primary's connection that has stalled while others need its memory",
		"volume_id", c.volume, "disk_id", c.disk, "remote", c.nc.RemoteAddr().String())
	c.close()
}

// awaitPayload gives a job the buffer for its payload. If the reader has to wait for the memory, it
// shows by unsolicited ping replies that it is alive.
func (c *conn) awaitPayload(j *job) error {
	if j.channel == 0 {
		n := buffer.SizeOf(int64(j.payload))
		var ok bool
		if j.payloadMemory, ok = c.memory.Payloads.Try(n); !ok {
			c.flush() // started requests hold memory too
			c.waits.Store(true)
			c.watchReader()
			j.payloadMemory, ok = c.memory.Payloads.Take(n)
			c.waits.Store(false)
		}
		if !ok {
			return errClosing
		}
	}
	j.buf = c.srv.pools.Get(j.payload)
	return nil
}

// dataBytes returns the memory that a request needs for the data that it reads or assembles.
func (r *request) dataBytes() int64 {
	switch {
	case r.channel != 0:
	case r.op == opRead, r.op == opFill:
		return buffer.SizeOf(r.length)
	case r.op == opFetch && r.flags&flagData != 0:
		return 2 * buffer.SizeOf(r.length) // as read, and as encoded
	}
	return 0
}

// getData gets a job's dataBytes by calling take, unless it has them already.
func (j *job) getData(take func(*budget.Share, int64) (budget.Grant, bool)) bool {
	n, ok := j.dataBytes(), true
	if n > 0 && j.dataMemory == (budget.Grant{}) {
		j.dataMemory, ok = take(&j.link.memory.Replies, n)
	}
	return ok
}
