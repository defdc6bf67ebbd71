package link

import (
	"errors"

	"github.com/gabion-storage/gabion/internal/block"
)

// control executes a request other than a read, a mutation or a sync. It may block indefinitely.
func (c *conn) control(j *job) (answer []byte, err error) {
	g, payload := j.generation, j.io.Data
	switch j.op {
	case opSeal:
		return c.seal(j)
	case opStoreStamp:
		return nil, c.replica.StoreStamp(c.ctx, g, block.Stamp(j.number))
	case opGrantLease:
		return nil, c.replica.GrantLease(c.ctx, g)
	case opEndLease:
		c.replica.EndLease(g)
	case opAllocate:
		return nil, c.replica.Allocate(c.ctx, g, decodeGroups(payload))
	case opRestore:
		return nil, c.replica.Restore(c.ctx, g, decodeGroups(payload))
	case opArrive:
		return nil, c.replica.Arrive(c.ctx, g, decodeGroups(payload))
	case opSettle:
		groups := decodeGroups(payload)
		return nil, c.replica.Settle(c.ctx, g, groups[:j.number], groups[j.number:])
	case opStartClone:
		return nil, c.clone(j)
	case opStoreLayout:
		return nil, c.storeLayout(j)
	case opFinishClone:
		return nil, c.replica.FinishClone(c.ctx, g, decodeVolume(payload))
	case opAbortClone:
		c.replica.AbortClone(g, decodeVolume(payload))
	case opGrow:
		return nil, c.replica.Grow(c.ctx, g, j.length)
	case opStatus:
		list, err := c.replica.Status(nil, j.offset, j.length, int(j.number))
		return putStatus(list), err
	case opClearDirtyBits:
		return nil, c.clearDirtyBits(j)
	case opDirtyExtents:
		dirty, err := c.replica.DirtyExtents(c.ctx, g)
		return encode(dirty), err
	case opStale:
		stale, err := c.replica.Stale(c.ctx, g)
		return encode(stale), err
	case opDigest:
		sums := make([]uint64, digests(j.length))
		err := c.replica.Digest(c.ctx, g, j.number, j.offset, j.length, sums)
		return encode(sums), err
	case opFill, opOffer, opIsHole:
		return c.fill(j)
	case opInspect:
		found := make([]block.Inspected, j.length/block.ChecksumBlock)
		err := c.replica.Inspect(c.ctx, j.inspection(), found)
		return putInspected(found), err
	case opResolve:
		return nil, c.resolve(j)
	case opFetch:
		return c.fetch(j)
	case opCompare:
		return c.compare(j)
	}
	return nil, nil
}

func (c *conn) seal(j *job) ([]byte, error) {
	groups, stamp := splitStamp(j.io.Data)
	s, err := c.replica.Seal(c.ctx, block.Seal{
		Generation: j.generation, Admitted: block.Generation(j.number), Heir: j.flags&flagHeir != 0,
		Size: j.length, Allocated: decodeGroups(groups), Moved: block.Generation(j.offset), Renew: j.flags&flagRenew != 0,
		Checksums: j.flags&flagChecksums != 0, Layouts: j.flags&flagLayouts != 0, Stamp: stamp,
	})
	return putSealed(s), err
}

func (c *conn) clone(j *job) error {
	clone, err := decodeClone(&j.request, j.io.Data)
	if err != nil {
		return err
	}
	return c.replica.StartClone(c.ctx, j.generation, clone)
}

func (c *conn) clearDirtyBits(j *job) error {
	upto, equal := block.Sequence(j.number), j.flags&flagEqual != 0
	if equal && j.flags&flagExpire != 0 {
		return c.replica.ExpireDirtyBits(c.ctx, j.generation, upto)
	}
	return c.replica.ClearDirtyBits(c.ctx, j.generation, upto, equal)
}

func (c *conn) storeLayout(j *job) error {
	l, err := block.DecodeLayout(j.io.Data)
	if j.payload > 0 && errors.Is(err, block.ErrCorrupt) {
		return err
	}
	return c.replica.StoreLayout(c.ctx, j.generation, l) // nil if it is empty or of a newer version
}
