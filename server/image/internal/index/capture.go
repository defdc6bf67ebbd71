package index

import (
	"fmt"
	"math/bits"

	"github.com/gabion-storage/gabion/internal/block"
)

// Captures holds the capture of an index that is in progress.
type Captures struct {
	*table
	headers  *Headers
	coverage *Coverage
	current  *Capture // nil: none; guarded by mu
}

// Capture fixes the content that some extent groups have at one moment. Until its receiver has a
// region, that is pending, and a write to it first calls the receiver. An index has at most one in
// progress.
type Capture struct {
	owner    *Captures
	receiver Receiver
	groups   []*capturedGroup // by index group; nil if the capture has no extents there
	Limit    int64            // the volume's size at the moment
	HadSums  bool             // the image may have had checksums then

	// Guarded by the table's mu.
	diverged bool  // regions may have ceased to be pending, so the image may differ from the capture
	over     error // why it ended, or nil while it is in progress

	ended chan struct{} // closed when over is set
}

// Receiver takes captured content before that changes. It calls Release for what it has taken, or
// ends the capture.
type Receiver interface {
	// Give takes an extent if that is pending as a whole, and those of its regions that are
	// pending.
	Give(e block.ExtentIndex, regions uint64)
	// GiveAll takes all that is pending of extents that are about to be removed.
	GiveAll(extents []block.ExtentIndex) error
}

// capturedGroup is a capture's state for one index group.
type capturedGroup struct {
	taken   uint64               // the extents that the image had
	suspect uint64               // those with that flag
	behind  [slotsPerPage]uint64 // their dirty bits

	// Guarded by the table's mu.
	pending        [slotsPerPage]uint64 // regions
	pendingExtents uint64               // in which nothing may change, not even a checksum
}

// CaptureScope says what a capture makes pending.
type CaptureScope struct {
	Regions bool // each region, and each extent that may have checksums
	Extents bool // each extent
}

// ErrAnother ends a capture when the next one starts.
var ErrAnother = fmt.Errorf("%w: another clone attempt has started", block.ErrStale)

// New returns a capture of the extent groups of a clone, which must lie within its size.
func (cs *Captures) New(clone block.Clone, r Receiver) *Capture {
	c := &Capture{owner: cs, receiver: r, ended: make(chan struct{})}
	c.groups = make([]*capturedGroup, cs.nodesFor(clone.Size)*groupsPerNode)
	for _, extentGroup := range clone.ExtentGroups {
		if k := extentGroup.First() / slotsPerPage; c.groups[k] == nil {
			c.groups[k] = new(capturedGroup)
		}
	}
	return c
}

// Start fixes the moment, and calls fixed before any write can begin. fixed must not block, or call
// a method of the index that locks. ErrUnavailable: a write is in progress.
func (c *Capture) Start(clone block.Clone, scope CaptureScope, fixed func()) error {
	cs := c.owner
	cs.mu.Lock()
	defer cs.mu.Unlock()
	if c.Limit, c.HadSums = cs.headers.Size(), cs.coverage.mayHaveSums; clone.Size < c.Limit {
		return fmt.Errorf("%w: the clone has %d bytes, but its source has grown to %d", block.ErrInvalid, clone.Size, c.Limit)
	}
	for _, extentGroup := range clone.ExtentGroups {
		for e := extentGroup.First(); e < extentGroup.First()+block.ExtentsPerGroup; e++ {
			if !cs.Present(e) {
				continue // lost in the source, so absent in the clone
			}
			if err := c.take(e, scope, clone.Identical); err != nil {
				return err
			}
		}
	}
	if cs.current != nil { // a concurrent attempt has started since this one ended the earlier ones
		cs.current.endLocked(ErrAnother)
	}
	cs.current = c
	fixed()
	return nil
}

// take adds a present extent. Called with the table's mu held.
func (c *Capture) take(e block.ExtentIndex, scope CaptureScope, identical bool) error {
	cs, g, n := c.owner, c.group(e), e%slotsPerPage
	if g.taken |= 1 << n; scope.Extents || scope.Regions && c.HadSums {
		g.pendingExtents |= 1 << n
	}
	if start := int64(e) * cs.Geometry.ExtentSize; start < c.Limit && scope.Regions {
		g.pending[n] = cs.Geometry.Regions(e, start, min(cs.Geometry.ExtentSize, c.Limit-start))
	}
	switch r := cs.record(e); {
	case r == nil:
	case r.busy > 0:
		return fmt.Errorf("%w: a write is in progress on extent %d", block.ErrUnavailable, e)
	case !identical:
		if g.behind[n] = r.differing(); r.Flags&Suspect != 0 {
			g.suspect |= 1 << n
		}
	}
	return nil
}

// group returns nil if the capture has no extent of e's index group. c may be nil.
func (c *Capture) group(e block.ExtentIndex) *capturedGroup {
	if c == nil || int(e/slotsPerPage) >= len(c.groups) {
		return nil
	}
	return c.groups[e/slotsPerPage]
}

// Takes reports whether the image had an extent at the moment.
func (c *Capture) Takes(e block.ExtentIndex) bool {
	g := c.group(e)
	return g != nil && g.taken>>(e%slotsPerPage)&1 != 0
}

// Extents yields the extents that it takes, in order.
func (c *Capture) Extents(yield func(block.ExtentIndex) bool) {
	for k, g := range c.groups {
		if g == nil {
			continue
		}
		for here := g.taken; here != 0; here &= here - 1 {
			if !yield(block.ExtentIndex(k*slotsPerPage + bits.TrailingZeros64(here))) {
				return
			}
		}
	}
}

// DirtyBits returns the behind bits of an extent that it takes, and whether that was suspect.
func (c *Capture) DirtyBits(e block.ExtentIndex) (behind uint64, isSuspect bool) {
	g, n := c.group(e), e%slotsPerPage
	return g.behind[n], g.suspect>>n&1 != 0
}

// pendingLocked returns what is pending of an extent. Called with the table's mu held; c may be nil.
func (c *Capture) pendingLocked(e block.ExtentIndex) (regions uint64, whole bool) {
	g := c.group(e)
	if g == nil {
		return 0, false
	}
	return g.pending[e%slotsPerPage], g.pendingExtents>>(e%slotsPerPage)&1 != 0
}

// blocks reports whether a change of regions must wait. Called with the table's mu held; c may be nil.
func (c *Capture) blocks(e block.ExtentIndex, regions uint64) bool {
	pending, whole := c.pendingLocked(e)
	return whole || pending&regions != 0
}

// Pending returns the pending regions of an extent, and whether it is pending as a whole. Nothing
// is pending after the end.
func (c *Capture) Pending(e block.ExtentIndex) (regions uint64, whole bool) { return c.Claim(e, 0) }

// Claim is Pending for a receiver that is about to take some regions.
func (c *Capture) Claim(e block.ExtentIndex, wanted uint64) (regions uint64, whole bool) {
	c.owner.mu.Lock()
	defer c.owner.mu.Unlock()
	if c.over != nil {
		return 0, false
	}
	regions, whole = c.pendingLocked(e)
	c.diverged = c.diverged || regions&wanted != 0
	return regions, whole
}

// ClaimRest returns the regions of an extent that the receiver lacks, and is about to take.
func (c *Capture) ClaimRest(e block.ExtentIndex) uint64 {
	c.owner.mu.Lock()
	defer c.owner.mu.Unlock()
	c.diverged = true
	regions, _ := c.pendingLocked(e)
	return regions
}

// Release lets writes change regions of an extent.
func (c *Capture) Release(e block.ExtentIndex, regions uint64) {
	c.owner.mu.Lock()
	defer c.owner.mu.Unlock()
	c.group(e).pending[e%slotsPerPage] &^= regions
}

// ReleaseExtent records that an extent is no longer pending as a whole.
func (c *Capture) ReleaseExtent(e block.ExtentIndex) {
	c.owner.mu.Lock()
	defer c.owner.mu.Unlock()
	c.group(e).pendingExtents &^= 1 << (e % slotsPerPage)
}

// End ends the capture unless it is over. Writes then no longer wait for it.
func (c *Capture) End(why error) {
	c.owner.mu.Lock()
	defer c.owner.mu.Unlock()
	c.endLocked(why)
}

func (c *Capture) endLocked(why error) {
	if c.over == nil {
		c.over = why
		close(c.ended)
	}
	if c.owner.current == c {
		c.owner.current = nil
	}
}

// Done is closed when the capture has ended.
func (c *Capture) Done() <-chan struct{} { return c.ended }

// Outcome returns why the capture has ended, or nil while it is in progress.
func (c *Capture) Outcome() error {
	_, over := c.State()
	return over
}

// State is Outcome, and also reports whether the image may differ from the capture.
func (c *Capture) State() (diverged bool, over error) {
	c.owner.mu.Lock()
	defer c.owner.mu.Unlock()
	return c.diverged, c.over
}

func (cs *Captures) inProgress() *Capture {
	cs.mu.Lock()
	defer cs.mu.Unlock()
	return cs.current
}

func (cs *Captures) give(e block.ExtentIndex, regions uint64) {
	if c := cs.inProgress(); c != nil {
		c.receiver.Give(e, regions)
	}
}

func (cs *Captures) giveAll(extents []block.ExtentIndex) error {
	if c := cs.inProgress(); c != nil {
		return c.receiver.GiveAll(extents)
	}
	return nil
}

// Owing reports whether a range has regions pending for a capture, so overwriting it needs space.
func (cs *Captures) Owing(off, length int64) bool {
	cs.mu.Lock()
	defer cs.mu.Unlock()
	for e := cs.Geometry.Extent(off); e <= cs.Geometry.Extent(off+length-1); e++ {
		if pending, _ := cs.current.pendingLocked(e); pending&cs.Geometry.Regions(e, off, length) != 0 {
			return true
		}
	}
	return false
}
