package core

import (
	"fmt"
	"slices"

	"github.com/gabion-storage/gabion/server/block"
)

var ErrHandedOver = fmt.Errorf("%w: the volume is handed over; open it anew", block.ErrUnavailable)

// handover is how far a core is with handing its volume over.
type handover uint8

const (
	notBegun  handover = iota
	holdsBack          // begins nothing more; what comes waits
	givenBack          // has given back what waited, and gives back what comes
)

// HandOver begins nothing more: what runs is finished and answered, all else
// waits for GiveBack. Stop comes in between, when nothing runs.
func (c *Core) HandOver() {
	if c.over != nil {
		return
	}
	c.handover = holdsBack
	for _, a := range c.attachments {
		for _, cn := range slices.Clone(a.conns) {
			if cn.state == connWaiting {
				c.close(cn, ErrHandedOver)
			}
		}
	}
}

// GiveBack completes what waits, and what comes from now on, with block.ErrMoved.
// Sessions stay: their streams, which are returned, follow the volume. But if it is not known that all
// that was acknowledged is durable, plain clients lose their connection: they could
// not be told later that it was lost.
func (c *Core) GiveBack(durable bool) (follow []block.Stream) {
	c.handover = givenBack
	for _, a := range c.attachments {
		for _, cn := range slices.Clone(a.conns) {
			if durable || cn.Number > 0 {
				cn.silent, follow = true, append(follow, cn.Stream)
			}
			c.close(cn, ErrHandedOver)
		}
	}
	return follow
}

// untouched is how many ranges are only locked because a hand-over holds back who wants them.
func (c *Core) untouched() (n int) {
	if c.handover != holdsBack {
		return 0
	}
	for _, a := range c.attachments {
		for _, cn := range a.conns {
			for op := cn.firstOp; op != nil; op = op.nextConn {
				if op.lock.held && op.state != opRunning && op.state != opSyncing && op.mend == nil && !op.partial {
					n++
				}
			}
		}
	}
	return n
}

// refusal is what requests are answered that were not begun and never will be.
func (c *Core) refusal() error {
	if c.handover == givenBack {
		return block.ErrMoved
	}
	return ErrConnClosed
}

// Active reports whether the core has neither ended nor begun a handover.
func (c *Core) Active() bool { return c.over == nil && c.handover == notBegun }
