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
	errNoReplicas = fmt.Errorf("%w: the placement names no disk", block.ErrInvalid)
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
	replica *Replica // the replica that decided the outcome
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
		if io.Replica == nil {
			continue
		}
		o := c.evaluateIO(io)
		if o > worst.outcome {
			rep, _ := io.owner()
			worst = evaluation{outcome: o, err: io.Err, replica: rep}
		}
	}
	return worst
}

func (c *Core) evaluateIO(io *IO) outcome {
	err, kind := io.Err, io.op.Req.Op
	rep, life := io.owner()
	switch {
	case errors.Is(err, block.ErrStale):
		c.depose(err)
		return outcomeFailed
	case life != rep.life: // the replica was lost after the IO was sent
		if kind == block.OpRead {
			return outcomeAgain
		}
		return c.missedOutcome(rep)
	case err == nil:
		return outcomeOK
	case kind == block.OpRead && IsRangeError(err):
		return c.unreadable(io)
	case kind != block.OpRead && !rep.required() && !(rep.verifies() && errors.Is(err, block.ErrCorrupt)): // abort its resync
		c.lose(rep, err)
		return outcomeOK
	case errors.Is(err, block.ErrCorrupt): // a partial write to an unreadable block
		return c.unreadable(io)
	case errors.Is(err, block.ErrNoSpace):
		if !c.groups.committed(block.GroupIndex(io.Offset >> c.groups.shift)).on(rep.Disk) { // it has moved since
			return outcomeAgain
		}
		rep.refusal.refuses(err, c.clock.tick)
		return outcomeNoSpace
	case errors.Is(err, block.ErrInvalid), errors.Is(err, block.ErrTooLarge):
		return outcomeFailed
	default:
		c.lose(rep, err)
		return outcomeAgain
	}
}

// missedOutcome returns the outcome of a mutation that a replica missed. If the replica is
// required, the mutation is retried once it has returned or is marked out.
func (c *Core) missedOutcome(rep *Replica) outcome {
	if rep.required() {
		return outcomeAgain
	}
	return outcomeOK
}

// unreadable handles a range that one replica cannot read. A read is retried on another replica,
// waiting for one if necessary, and a repair rewrites the range. If there is no other replica, the
// request fails. A write has succeeded on the other replicas and continues as a repair.
func (c *Core) unreadable(io *IO) outcome {
	op := io.op
	rep, _ := io.owner()
	op.bad = append(op.bad, rep)
	index, _ := c.groups.stretch(io.Offset, io.Offset+io.Length)
	set := c.groups.set(index)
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
	if c.readSource(set, io.Offset, io.Offset+io.Length, op.bad) != nil && !op.checked && (len(op.bad) == 1 || !rep.verifies()) {
		c.repairAround(rep, io.Offset, io.Length)
	}
	return outcomeAgain
}

// divisible reports whether a read that no replica can serve whole may succeed in parts.
func (c *Core) divisible(op *Op) bool {
	return op.Req.Op == block.OpRead && op.window.blocks() > 1 &&
		c.groups.some(func(replicas []*Replica) bool { return len(replicas) > 1 })
}

// Resumed reports whether a read has part of its data in its buffer already.
func (op *Op) Resumed() bool { return op.window.off > op.Req.Offset }
