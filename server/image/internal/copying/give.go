package copying

import (
	"context"
	"fmt"
	"iter"
	"math/bits"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
)

// Give reflinks those of the given regions that are pending, so that they can be modified. A failed
// reflink aborts the clone; the writer sees no error.
func (c *clone) Give(e block.ExtentIndex, regions uint64) {
	i := c.from
	pending, whole := c.Claim(e, regions)
	if pending &= regions; pending == 0 && !whole {
		return
	}
	began := time.Now()
	c.turn.Lock()
	defer c.turn.Unlock()
	i.giveExtent(c, e)
	for ; pending != 0; pending &= pending - 1 {
		i.cloneRegion(c, e, bits.TrailingZeros64(pending))
		i.Disk.Advanced(began)
		if pending&(pending-1) != 0 { // other writers need not wait for all regions of a long trim
			c.turn.Unlock()
			c.turn.Lock()
		}
	}
}

// cloneRegion reflinks a region if c is in progress and the region is pending. Called with c.turn
// held.
func (cp *Copier) cloneRegion(c *clone, e block.ExtentIndex, region int) {
	x := cp.Index
	if pending, _ := c.Pending(e); pending>>region&1 == 0 {
		return
	}
	off := int64(e)*x.Geometry.ExtentSize + int64(region)*x.Geometry.RegionSize()
	if err := cp.content.giveData(c, grid.Range{Off: off, End: min(off+x.Geometry.RegionSize(), c.Limit)}); err != nil {
		cp.abandonClone(c, err)
		return
	}
	c.Release(e, 1<<region)
}

// abandonClone aborts a clone after a failed reflink.
func (cp *Copier) abandonClone(c *clone, err error) {
	cp.Disk.Log.Error("snapshot or clone attempt abandoned", "disk_id", cp.Disk.Name, "volume_id", cp.Name, "new_volume_id", c.Volume.String(), "err", err)
	c.End(fmt.Errorf("disk %s: %w", cp.Disk.Name, err))
}

// GiveAll reflinks the pending regions of extents that are about to be removed.
func (c *clone) GiveAll(extents []block.ExtentIndex) error {
	i := c.from
	began := time.Now()
	return i.cloneRest(context.Background(), c, slices.Values(extents), func() { i.Disk.Advanced(began) })
}

// cloneRest reflinks the extents' pending regions. It does so one region at a time, because a
// reflink blocks all I/O on the image.
func (cp *Copier) cloneRest(ctx context.Context, c *clone, extents iter.Seq[block.ExtentIndex], advanced func()) error {
	g := cp.Index.Geometry
	dataFrom := cp.content.dataFinder()
	for e := range extents {
		if c.perExtent && ctx.Err() != nil {
			return fmt.Errorf("%w: %w", block.ErrUnavailable, ctx.Err())
		}
		c.Give(e, 0) // its checksums
		pending := c.ClaimRest(e)
		for start := int64(e) * g.ExtentSize; pending != 0; pending &= pending - 1 {
			if ctx.Err() != nil {
				return fmt.Errorf("%w: %w", block.ErrUnavailable, ctx.Err())
			}
			if c.Outcome() != nil {
				return nil
			}
			region := bits.TrailingZeros64(pending)
			at, err := dataFrom(start+int64(region)*g.RegionSize(), start+g.ExtentSize)
			if err != nil {
				cp.Disk.NoteReadError(err)
				c.End(err)
				return nil
			}
			if at >= start+g.ExtentSize { // only holes remain, and a write would reflink first
				c.Release(e, pending)
				break
			}
			if at >= start+int64(region+1)*g.RegionSize() {
				c.Release(e, 1<<region)
				continue
			}
			c.turn.Lock()
			cp.cloneRegion(c, e, region)
			c.turn.Unlock()
			advanced()
		}
	}
	return nil
}

// giveExtent gives a clone in progress an extent that is pending as a whole. A failure aborts the
// clone. Called with c.turn held.
func (cp *Copier) giveExtent(c *clone, e block.ExtentIndex) {
	if _, pending := c.Pending(e); !pending {
		return
	}
	if err := cp.content.giveExtent(c, e); err != nil {
		cp.abandonClone(c, fmt.Errorf("checksums of extent %d: %w", e, err))
		return
	}
	c.ReleaseExtent(e)
}
