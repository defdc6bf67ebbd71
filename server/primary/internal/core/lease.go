package core

import (
	"errors"
	"math"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/server/block"
)

// inherits reports whether a grant went to the node that had the one before. Of a
// node's processes only one can live, for it holds the lock of the node's state, and
// that one has no other core of the volume that is not over: so nobody reads by the grant before.
func (m *Map) inherits(before Map) bool {
	return m.Node == before.Node && m.Generation == before.Generation+1
}

const (
	// promised is how long a promise or a confirmed grant counts here, from before it was asked for.
	promised = block.PromiseTime - block.PromiseMargin
	// renewBelow is what is left of it when a read has it renewed.
	renewBelow = promised / 2
	// unknown is the time between two calls of Now: later than any promise.
	unknown = time.Duration(math.MaxInt64)
)

// Now tells the time until the next Take, on a clock that counts what the machine was
// suspended. It is never older than the requests that came. Without it, nothing is
// read before promises are renewed.
func (c *Core) Now(now time.Duration) { c.clock = now }

// asksTime reports whether something may be decided that needs Now.
func (c *Core) NeedsTime() bool {
	return c.timed > 0 && c.count[opReady]+c.count[opQueued]+c.count[opBlocked]+c.count[opBirth]+c.count[opSpace] > 0
}

// asked is the time that a question is counted from.
func (c *Core) asked() time.Duration {
	if c.clock == unknown {
		return c.now
	}
	return c.clock
}

// holds reports whether a copy's promise lives, and has it renewed if that is due.
func (c *Core) holds(cp *Copy) bool {
	if cp.promise == unknown {
		return true
	}
	left := cp.promise - c.clock
	if left < renewBelow && cp.state >= copySealed && !cp.ask.running {
		cp.ask, cp.askedAt = call{running: true, life: cp.life}, c.asked()
		cp.busy++
		c.act(AskPromise{Copy: cp})
	}
	return left > 0
}

// unchanged reports whether no other primary can have written to a run: for that it
// has to seal one of the run's members.
func (c *Core) unchanged(set *copySet) bool {
	ok := true
	for _, cp := range set.copies {
		ok = (!cp.obeyed() || c.holds(cp)) && ok
	}
	return ok
}

// alone reports whether no other primary can have given birth to a run, or grown
// the volume. For that it has to seal a member; where there is none, or one cannot
// be asked, the metadata service says who holds the grant.
func (c *Core) alone() bool {
	asked, held := !c.enlarging(), true
	members := false
	for _, cp := range c.copies {
		if cp.obeyed() {
			members, asked, held = true, asked && cp.state >= copySealed, c.holds(cp) && held
		}
	}
	if members && asked {
		return held
	}
	left := c.vouched - c.clock
	if left < renewBelow && !c.reads.running {
		c.reads.want()
	}
	return left > 0
}

// mayBeBorn reports whether an unborn run may be committed by now, and written by another primary.
func (c *Core) mayBeBorn(set setIndex) bool { return set == wanted && c.births.phase == birthProposed }

// enlarging reports whether disks that are no members yet may be so by now.
func (c *Core) enlarging() bool {
	return c.births.phase == birthProposed && slices.ContainsFunc(c.births.copies, func(cp *Copy) bool { return !cp.recorded })
}

// Promised answers AskPromise.
func (c *Core) Promised(cp *Copy, err error) {
	until := cp.askedAt + promised
	if errors.Is(err, block.ErrUnsupported) { // a server of before: its copies answer seals at any time, and are read as they were then
		err, until = nil, unknown
	}
	if !c.answered(cp, &cp.ask, "promise", err) {
		return
	}
	cp.promise = until
	c.wake(opBlocked)
}

// confirm takes note that nobody else had the grant when the map was asked for.
func (c *Core) confirm() {
	c.vouched, c.reads.confirmed = c.reads.askedAt+promised, c.reads.started
	c.wake(opBlocked)
}

// endPromises lets others go on at once: nothing is read here any more.
func (c *Core) endPromises() {
	for _, cp := range c.copies {
		if cp.promise > 0 && cp.promise != unknown {
			cp.promise = 0
			c.act(EndPromise{Member: cp.Member})
		}
	}
}

// fenced reports whether no older primary can use a member any more.
func (c *Core) fenced(cp *Copy) bool {
	return cp.isMember() && (cp.fenced || c.generation == 1 || c.heir && cp.membership.Admitted+1 == c.generation)
}

// dropParked closes the connections with requests that waited while an older primary may
// have served runs of a member that is sealed only now: their clients may have sent them
// there again, and newer ones after them.
func (c *Core) dropParked(cp *Copy) {
	if !c.serving || !cp.isMember() || !c.runs.some(func(copies []*Copy) bool {
		return slices.Contains(copies, cp) && !slices.ContainsFunc(copies, c.fenced)
	}) {
		return
	}
	for _, a := range c.attachments {
		for _, cn := range slices.Clone(a.conns) {
			if cn.firstOp != nil {
				c.close(cn, errLateSeal)
			}
		}
	}
}

// fencedAll reports whether older primaries can write nothing at all.
func (c *Core) fencedAll() bool {
	return !c.runs.some(func(copies []*Copy) bool { return !slices.ContainsFunc(copies, c.fenced) })
}

// OnlyReader reports whether no older primary takes its grant for confirmed any more.
func (c *Core) OnlyReader() bool { return c.only || c.now >= c.began+block.PromiseTime }

// mayBear reports whether runs may be born. What is unborn an older primary reads as
// zeros, without a copy that could refuse: it has to have lost a member's promise, and its grant's confirmation.
func (c *Core) mayBear() bool {
	if !c.OnlyReader() {
		return false
	}
	return !slices.ContainsFunc(c.copies, (*Copy).isMember) || slices.ContainsFunc(c.copies, c.fenced)
}
