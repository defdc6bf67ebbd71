package core

import (
	"errors"
	"fmt"

	"github.com/gabion-storage/gabion/internal/block"
)

var (
	// ErrConnClosed answers the requests that a closing connection drops.
	ErrConnClosed = fmt.Errorf("%w: the connection was closed", block.ErrShutdown)
	errLateSeal   = fmt.Errorf("%w: a replica has returned that an older primary may have written to; reconnect", block.ErrUnavailable)
	errUnreadable = fmt.Errorf("%w: the range is unreadable on every replica", block.ErrIO)
	errNoMembers  = fmt.Errorf("%w: the placement names no disk", block.ErrInvalid)
)

type outcome uint8

// The outcomes are ordered by severity. The most severe outcome of an op's IOs decides.
const (
	outcomeOK outcome = iota
	outcomeFailed
	outcomeNoSpace
	outcomeAgain // the op must be retried, typically because a replica was lost
)

type evaluation struct {
	outcome outcome
	err     error
	replica *Copy // the replica that decided the outcome
}

// evaluate combines the outcomes of an op's IOs, and takes failed replicas out of service.
func (c *Core) evaluate(op *Op) evaluation {
	waited := op.unbuffered
	if op.unbuffered = false; op.Err != nil {
		return evaluation{outcome: outcomeFailed, err: op.Err}
	}
	if waited {
		op.restarts = true
		return evaluation{outcome: outcomeAgain}
	}
	var worst evaluation
	for i := range op.IOs {
		io := &op.IOs[i]
		if io.Copy == nil {
			continue
		}
		o := c.evaluateIO(io)
		if o > worst.outcome {
			cp, _ := io.owner()
			worst = evaluation{outcome: o, err: io.Err, replica: cp}
		}
	}
	return worst
}

func (c *Core) evaluateIO(io *IO) outcome {
	err, kind := io.Err, io.op.Req.Op
	cp, life := io.owner()
	switch {
	case errors.Is(err, block.ErrStale):
		c.depose(err)
		return outcomeFailed
	case life != cp.life: // the replica was lost after the IO was sent
		if kind == block.OpRead {
			return outcomeAgain
		}
		return c.missedOutcome(cp)
	case err == nil:
		return outcomeOK
	case kind == block.OpRead && IsRangeError(err):
		return c.unreadable(io)
	case kind != block.OpRead && !cp.required() && !(cp.verifies() && errors.Is(err, block.ErrCorrupt)): // abort its resync
		c.lose(cp, err)
		return outcomeOK
	case errors.Is(err, block.ErrCorrupt): // a partial write to an unreadable block
		return c.unreadable(io)
	case errors.Is(err, block.ErrNoSpace):
		if !c.runs.committed(block.RunIndex(io.Offset >> c.runs.shift)).on(cp.Disk) { // it has moved since
			return outcomeAgain
		}
		cp.refusal.refuses(err, c.clock.tick)
		return outcomeNoSpace
	case errors.Is(err, block.ErrInvalid), errors.Is(err, block.ErrTooLarge):
		return outcomeFailed
	default:
		c.lose(cp, err)
		return outcomeAgain
	}
}

// missedOutcome returns the outcome of a mutation that a replica missed. If the replica is
// required, the mutation is retried once it has returned or is marked out.
func (c *Core) missedOutcome(cp *Copy) outcome {
	if cp.required() {
		return outcomeAgain
	}
	return outcomeOK
}

// unreadable handles a range that one replica cannot read. A read is retried on another replica,
// waiting for one if necessary, and a repair rewrites the range. If there is no other replica, the
// request fails. A write has succeeded on the other replicas and continues as a repair.
func (c *Core) unreadable(io *IO) outcome {
	op := io.op
	cp, _ := io.owner()
	op.bad = append(op.bad, cp)
	index, _ := c.runs.stretch(io.Offset, io.Offset+io.Length)
	set := c.runs.set(index)
	if c.unreadableEverywhere(op, set) && c.mayCheckAndRetry(op) {
		op.checkDue = true
		return outcomeAgain
	}
	if c.unreadableEverywhere(op, set) && !c.divisible(op) {
		return outcomeFailed
	}
	if op.Req.Op.Mutates() {
		return outcomeOK
	}
	if c.readSource(set, io.Offset, io.Offset+io.Length, op.bad) != nil && !op.checked && (len(op.bad) == 1 || !cp.verifies()) {
		c.repairAround(cp, io.Offset, io.Length)
	}
	return outcomeAgain
}

// divisible reports whether a read that no replica can serve whole may succeed in parts.
func (c *Core) divisible(op *Op) bool {
	return op.Req.Op == block.OpRead && op.window.blocks() > 1 &&
		c.runs.some(func(replicas []*Copy) bool { return len(replicas) > 1 })
}

// Resumed reports whether a read has part of its data in its buffer already.
func (op *Op) Resumed() bool { return op.window.off > op.Req.Offset }
