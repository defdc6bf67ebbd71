package core

import (
	"math/bits"
	"slices"

	"github.com/gabion-storage/gabion/server/block"
)

// evening makes members equal that are in and were not compared in this
// generation: writes that nobody acknowledged may have reached some of them only.
// What they may differ in is marked on one of them. A region is compared before
// any request touches it, the others as fast as evenAhead allows.
type evening struct {
	number  int                          // of the last one, from 1 on
	due     bool                         // a member came that was not compared
	reading bool                         // marks are being read
	regions map[block.ExtentIndex]uint64 // marked, no mend has begun
	order   []block.ExtentIndex          // of them, from next on
	next    int
	running int // mends
}

const ReconcileAhead = 4 // mends at a time that no request waits for

func (e *evening) over() bool { return !e.reading && len(e.regions) == 0 && e.running == 0 }

// settleEvening reads the marks once every member that has to be compared is
// there, lets the volume serve when it is known what is to be compared, and begins mends.
func (c *Core) settleEvening() {
	e := &c.evening
	if !c.opened || e.reading {
		return
	}
	if (e.due || !c.serving) && !c.admitting() {
		all, odd := c.unevened()
		if odd && len(all) > 1 {
			e.reading = true
			c.readMarks(nil, all)
			return
		}
		c.evenNow(all)
		e.due, c.serving = false, true
	}
	for c.handover == notBegun && e.next < len(e.order) && e.running < ReconcileAhead { // else the next server goes on
		x := e.order[e.next]
		if left := e.regions[x]; left == 0 {
			e.next++
		} else {
			c.even(x, c.together(left))
		}
	}
}

// unevened lists the live members that share runs with others; odd: some were not compared yet.
func (c *Core) unevened() (all []*Copy, odd bool) {
	for _, cp := range c.copies {
		switch {
		case !cp.isMember() || cp.state != copyLive:
		case c.shares(cp):
			all = append(all, cp)
			odd = odd || cp.even == 0
		case cp.even == 0:
			c.evenNow([]*Copy{cp})
		}
	}
	return all, odd
}

// evenNow lets members be read: it is known where they may differ, and that is compared first.
func (c *Core) evenNow(members []*Copy) {
	c.evening.number = max(c.evening.number, 1)
	for _, cp := range members {
		if cp.state == copyLive && cp.even == 0 {
			cp.even = c.evening.number
			c.reconcileLater(cp, members)
			c.wake(opBlocked)
		}
	}
}

// reconcileLater makes sure that a member is compared with those that share extent groups with it
// and take no part in its reconciliation now.
func (c *Core) reconcileLater(cp *Copy, present []*Copy) {
	for _, o := range c.copies {
		if o.isMember() && !slices.Contains(present, o) && c.share(cp, o) {
			o.even = 0
		}
	}
}

func (c *Core) readMarks(joiner *Copy, of []*Copy) {
	for _, cp := range of {
		cp.busy++
	}
	c.act(ReadMarks{For: joiner, Of: of})
}

// Marked answers ReadMarks: marks are united, in order of extent. of is the copy that err comes from.
func (c *Core) Marked(a ReadMarks, marks []block.ExtentMarks, of *Copy, err error) {
	for _, cp := range a.Of {
		cp.busy--
	}
	if a.For == nil {
		c.evening.reading = false
	}
	switch {
	case c.over != nil:
		c.torn = true // nobody evens what they say
	case err != nil:
		c.answerLost(of, err)
		if j := a.For; j != nil && j.state == copyJoining {
			j.join.phase = joinSettling // and again
		}
	case a.For != nil:
		c.joinMarked(a.For, marks)
	default:
		c.beginEvening(a.Of, marks)
	}
}

func (c *Core) beginEvening(of []*Copy, marks []block.ExtentMarks) {
	e := &c.evening
	e.number++
	c.evenNow(of)
	if e.regions == nil {
		e.regions = make(map[block.ExtentIndex]uint64)
	}
	e.order = slices.Delete(e.order, 0, e.next)
	e.next = 0
	for _, m := range marks {
		if m.Regions != 0 {
			e.regions[m.Extent] |= m.Regions
			e.order = append(e.order, m.Extent)
		}
	}
	// Requests that waited for these members are reconciled first too, like those that arrive later.
	for _, a := range c.attachments {
		for _, cn := range a.conns {
			for op := cn.firstOp; op != nil; op = op.nextConn {
				c.evenFirst(op.Req.Offset, op.Req.Length)
			}
		}
	}
	c.overtake()
}

// evenFirst puts mends of what is not compared yet before a request that comes just now.
func (c *Core) evenFirst(off, length int64) {
	if length <= 0 {
		return
	}
	g := c.geometry
	for x := g.Extent(off); x <= g.Extent(off+length-1); x++ {
		if left := c.evening.regions[x] & g.Regions(x, off, length); left != 0 {
			c.even(x, left)
		}
	}
}

// even starts a mend for each of the regions.
func (c *Core) even(x block.ExtentIndex, regions uint64) {
	e := &c.evening
	if e.regions[x] &^= regions; e.regions[x] == 0 {
		delete(e.regions, x)
	}
	for regions != 0 {
		some := c.together(regions)
		regions &^= some
		if off, length := c.span(x, some); length > 0 {
			e.running++
			c.startMend(&mend{off: off, length: length, evening: true})
		}
	}
}

// together is the first of some regions, and of those that follow it in a row as many as one mend compares in one step.
func (c *Core) together(regions uint64) uint64 {
	first := bits.TrailingZeros64(regions)
	row := bits.TrailingZeros64(^(regions >> first)) // 64 if all are set
	row = min(row, int(max(1, RepairStep/c.geometry.RegionSize())))
	return regions & (^uint64(0) >> (64 - row) << first)
}

// span is where regions in a row lie, as far as the volume goes.
func (c *Core) span(x block.ExtentIndex, regions uint64) (off, length int64) {
	size := c.geometry.RegionSize()
	off = int64(x)*c.geometry.ExtentSize + int64(bits.TrailingZeros64(regions))*size
	return off, min(int64(bits.OnesCount64(regions))*size, c.info.Size-off)
}
