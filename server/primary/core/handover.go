package core

import (
	"fmt"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
)

// ErrHandedOver is the result of Over for a core whose volume was handed over.
var ErrHandedOver = fmt.Errorf("%w: the volume is being handed over to another server; reconnect", block.ErrUnavailable)

// handover is the progress of handing the volume over to another server.
type handover uint8

const (
	handoverNone     handover = iota
	handoverDraining          // requests that have not started wait
	handoverDone              // waiting and new requests fail with ErrMoved
)

// HandOver begins a handover. Requests in flight finish and are answered; all others wait for
// GiveBack. The driver calls Stop in between, once Running is 0.
func (c *Core) HandOver() {
	if c.over != nil {
		return
	}
	c.handover = handoverDraining
	c.queues.wakeAll(c) // a read there may have the memory that a running one waits for
	for _, a := range c.sessions.attachments {
		for _, cn := range slices.Clone(a.conns) {
			if cn.state == connWaiting {
				c.sessions.close(c, cn, ErrHandedOver)
			}
		}
	}
}

// GiveBack completes waiting and future requests with block.ErrMoved, and returns the streams that
// should follow the volume to its next primary. Unless all acknowledged writes are known to be
// durable, it disconnects plain clients instead, because they could not be told of a later loss.
func (c *Core) GiveBack(durable bool) (follow []block.Stream) {
	c.handover = handoverDone
	for _, a := range c.sessions.attachments {
		for _, cn := range slices.Clone(a.conns) {
			if durable || cn.Number > 0 {
				cn.silent, follow = true, append(follow, cn.Stream)
			}
			c.sessions.close(c, cn, ErrHandedOver)
		}
	}
	return follow
}

// untouched counts the range locks of requests that a handover has kept from starting.
func (s *sessions) untouched(c *Core) (n int) {
	if c.handover != handoverDraining {
		return 0
	}
	for _, a := range s.attachments {
		for _, cn := range a.conns {
			for op := cn.firstOp; op != nil; op = op.nextConn {
				if op.lock.held && op.state != opRunning && op.state != opSyncing && op.repair == nil && !op.partial {
					n++
				}
			}
		}
	}
	return n
}

// refusal returns the error for the requests of a connection that this core will not finish.
func (c *Core) refusal(cn *Conn) error {
	if c.handover == handoverDone || cn.handedBack && cn.state == connOpen {
		return block.ErrMoved
	}
	return ErrConnClosed
}

// Active reports whether the core has neither ended nor begun a handover.
func (c *Core) Active() bool { return c.over == nil && c.handover == handoverNone }
