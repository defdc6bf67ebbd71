package core

import (
	"errors"
	"fmt"

	"github.com/gabion-storage/gabion/server/block"
)

var (
	ErrConnClosed = fmt.Errorf("%w: the connection was closed", block.ErrShutdown)
	errLateSeal   = fmt.Errorf("%w: a disk came back that another primary may have served; connect again", block.ErrUnavailable)
	errUnreadable = fmt.Errorf("%w: no copy can be read there", block.ErrIO)
	errNoMembers  = fmt.Errorf("%w: the placement names no disk", block.ErrInvalid)
)

type outcome uint8

// In order of weight: of several IOs the heaviest decides.
const (
	outcomeOK outcome = iota
	outcomeFailed
	outcomeNoSpace
	outcomeAgain // a copy was lost: what it answered proves nothing
)

type judgement struct {
	outcome outcome
	err     error
	copy    *Copy // that decided
}

// judge weighs the outcomes of an op's IOs, and takes note of what they say about the copies.
func (c *Core) judge(op *Op) judgement {
	if op.Err != nil {
		return judgement{outcome: outcomeFailed, err: op.Err}
	}
	var worst judgement
	for i := range op.IOs {
		io := &op.IOs[i]
		if io.Copy == nil {
			continue
		}
		o := c.judgeIO(io)
		if o > worst.outcome {
			cp, _ := io.bearer()
			worst = judgement{outcome: o, err: io.Err, copy: cp}
		}
	}
	return worst
}

func (c *Core) judgeIO(io *IO) outcome {
	err, kind := io.Err, io.op.Req.Op
	cp, life := io.bearer()
	switch {
	case errors.Is(err, block.ErrStale):
		c.depose(err)
		return outcomeFailed
	case life != cp.life: // ended since it was sent
		if kind == block.OpRead {
			return outcomeAgain
		}
		return c.without(cp)
	case err == nil:
		return outcomeOK
	case kind == block.OpRead && (errors.Is(err, block.ErrIO) || errors.Is(err, block.ErrCorrupt)):
		return c.unreadable(io)
	case kind != block.OpRead && !cp.obeyed(): // it joins: that is over
		c.lose(cp, err)
		return outcomeOK
	case errors.Is(err, block.ErrCorrupt): // it was to write a part of a block that it cannot read
		return c.unreadable(io)
	case errors.Is(err, block.ErrNoSpace):
		return outcomeNoSpace
	case errors.Is(err, block.ErrInvalid), errors.Is(err, block.ErrTooLarge):
		return outcomeFailed
	default:
		c.lose(cp, err)
		return outcomeAgain
	}
}

// without is what an operation comes to that a copy did not do: nothing, if that
// need not have it; else it is done again once the copy is back, or out.
func (c *Core) without(cp *Copy) outcome {
	if cp.obeyed() {
		return outcomeAgain
	}
	return outcomeOK
}

// unreadable has a range that one copy cannot read read from another one, and
// written anew. One that is away is waited for; with no other it is the client's error.
// If it is a write, the others have done it, and the mend in its place does the rest.
func (c *Core) unreadable(io *IO) outcome {
	op := io.op
	cp, _ := io.bearer()
	op.bad = append(op.bad, cp)
	index, _ := c.stretch(io.Offset, io.Offset+io.Length)
	set := c.runs.set(index)
	if c.hopeless(op, set) && !c.divisible(op) {
		return outcomeFailed
	}
	if op.Req.Op.Mutates() {
		return outcomeOK
	}
	if c.source(set, io.Offset, io.Offset+io.Length, op.bad) != nil {
		c.startMend(&mend{off: io.Offset, length: io.Length, bad: []*Copy{cp}, optional: true})
	}
	return outcomeAgain
}

// divisible reports whether a read that no replica can serve whole may succeed in parts.
func (c *Core) divisible(op *Op) bool {
	return op.Req.Op == block.OpRead && c.info.Replicas > 1 && op.window.blocks() > 1
}

// resumed reports whether a read has part of its data in its buffer already.
func (op *Op) Resumed() bool { return op.window.off > op.Req.Offset }
