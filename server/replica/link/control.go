package link

import (
	"errors"
	"fmt"

	"github.com/gabion-storage/gabion/internal/block"
)

// control executes a request other than a read, a mutation or a sync. It may block indefinitely.
func (c *conn) control(j *job) (answer []byte, err error) {
	g, payload := j.generation, j.io.Data
	switch j.op {
	case opSeal:
		answer, err = c.seal(j)
	case opStoreStamp:
		err = c.copy.StoreStamp(c.ctx, g, block.Stamp(j.number))
	case opPromise:
		err = c.copy.Promise(c.ctx, g)
	case opEndPromise:
		c.copy.EndPromise(g)
	case opBirth:
		err = c.copy.Birth(c.ctx, g, decodeRuns(payload))
	case opRestore:
		err = c.copy.Restore(c.ctx, g, decodeRuns(payload))
	case opArrive:
		err = c.copy.Arrive(c.ctx, g, decodeRuns(payload))
	case opSettle:
		runs := decodeRuns(payload)
		err = c.copy.Settle(c.ctx, g, runs[:j.number], runs[j.number:])
	case opCut:
		err = c.clone(j)
	case opStoreLayout:
		err = c.storeLayout(j)
	case opFinishCut:
		err = c.copy.FinishCut(c.ctx, g, decodeVolume(payload))
	case opEndCut:
		c.copy.EndCut(g, decodeVolume(payload))
	case opGrow:
		err = c.copy.Grow(c.ctx, g, j.length)
	case opStatus:
		var list []block.Status
		list, err = c.copy.Status(nil, j.offset, j.length, int(j.number))
		answer = putStatus(list)
	case opClearMarks:
		err = c.clearMarks(j)
	case opMarks:
		var marks []block.ExtentMarks
		marks, err = c.copy.Marks(c.ctx, g)
		answer = putMarks(marks)
	case opDigest:
		sums := make([]uint64, digests(j.length))
		err = c.copy.Digest(c.ctx, g, j.number, j.offset, j.length, sums)
		answer = putSums(sums)
	case opFill, opOffer, opIsHole:
		answer, err = c.fill(j)
	case opInspect, opResolve, opStale:
		answer, err = c.verify(j)
	case opFetch:
		answer, err = c.fetch(j)
	case opCompare:
		answer, err = c.compare(j)
	}
	if err == nil && len(answer) > j.maxAnswer() {
		err = fmt.Errorf("%w: a reply of %d bytes", block.ErrTooLarge, len(answer))
	}
	return answer, err
}

func (c *conn) seal(j *job) ([]byte, error) {
	runs, stamp := splitStamp(j.io.Data)
	s, err := c.copy.Seal(c.ctx, block.Seal{
		Generation: j.generation, Admitted: block.Generation(j.number), Heir: j.flags&flagHeir != 0,
		Size: j.length, Born: decodeRuns(runs), Moved: block.Generation(j.offset), Renew: j.flags&flagRenew != 0,
		Checksums: j.flags&flagChecksums != 0, Layouts: j.flags&flagLayouts != 0, Stamp: stamp,
	})
	return putSealed(s), err
}

func (c *conn) clone(j *job) error {
	clone, err := decodeClone(&j.request, j.io.Data)
	if err != nil {
		return err
	}
	return c.copy.Cut(c.ctx, j.generation, clone)
}

func (c *conn) clearMarks(j *job) error {
	upto, equal := block.Sequence(j.number), j.flags&flagEqual != 0
	if equal && j.flags&flagExpire != 0 {
		return c.copy.ExpireMarks(c.ctx, j.generation, upto)
	}
	return c.copy.ClearMarks(c.ctx, j.generation, upto, equal)
}

func (c *conn) storeLayout(j *job) error {
	l, err := block.DecodeLayout(j.io.Data)
	if j.payload > 0 && errors.Is(err, block.ErrCorrupt) {
		return err
	}
	return c.copy.StoreLayout(c.ctx, j.generation, l) // nil if it is empty or of a newer version
}
