package image

import (
	"fmt"
	"math/bits"

	"github.com/gabion-storage/gabion/server/block"
)

// capture fixes the content that some extent groups have at one moment. Until its receiver has a region,
// that is pending, and a write to it first calls the receiver. An index has at most one in progress.
type capture struct {
	index    *index
	receiver receiver
	groups   []*capturedGroup // by index group; nil if the capture has no extents there
	limit    int64            // the volume's size at the moment
	hadSums  bool             // the image may have had checksums then

	// Guarded by index.mu.
	diverged bool  // regions may have ceased to be pending, so the image may differ from the capture
	over     error // why it ended, or nil while it is in progress

	ended chan struct{} // closed when over is set
}

// receiver takes captured content before that changes. It calls release for what it has taken, or ends
// the capture.
type receiver interface {
	// give takes an extent if that is pending as a whole, and those of its regions that are pending.
	give(e block.ExtentIndex, regions uint64)
	// giveAll takes all that is pending of extents that are about to be removed.
	giveAll(extents []block.ExtentIndex) error
}

// capturedGroup is a capture's state for one index group.
type capturedGroup struct {
	taken   uint64               // the extents that the image had
	suspect uint64               // those with that flag
	behind  [slotsPerPage]uint64 // their dirty bits

	// Guarded by index.mu.
	pending        [slotsPerPage]uint64 // regions
	pendingExtents uint64               // in which nothing may change, not even a checksum
}

// captureScope says what a capture makes pending.
type captureScope struct {
	regions bool // each region, and each extent that may have checksums
	extents bool // each extent
}

// errAnother ends a capture when the next one starts.
var errAnother = fmt.Errorf("%w: another clone attempt has started", block.ErrStale)

// newCapture returns a capture of the extent groups of a cut, which must lie within its size.
func (x *index) newCapture(cut block.Cut, r receiver) *capture {
	c := &capture{index: x, receiver: r, groups: make([]*capturedGroup, x.nodesFor(cut.Size)*groupsPerNode), ended: make(chan struct{})}
	for _, run := range cut.Runs {
		if k := run.First() / slotsPerPage; c.groups[k] == nil {
			c.groups[k] = new(capturedGroup)
		}
	}
	return c
}

// start fixes the moment, and calls fixed before any write can begin. fixed must not block, or call a
// method of the index that locks. ErrUnavailable: a write is in progress.
func (c *capture) start(cut block.Cut, scope captureScope, fixed func()) error {
	x := c.index
	x.mu.Lock()
	defer x.mu.Unlock()
	if c.limit, c.hadSums = x.Size(), x.format2; cut.Size < c.limit {
		return fmt.Errorf("%w: the clone has %d bytes, but its source has grown to %d", block.ErrInvalid, cut.Size, c.limit)
	}
	for _, run := range cut.Runs {
		for e := run.First(); e < run.First()+block.ExtentsPerRun; e++ {
			if !x.present(e) {
				continue // lost in the source, so absent in the clone
			}
			if err := c.take(e, scope, cut.Identical); err != nil {
				return err
			}
		}
	}
	if x.capture != nil { // a concurrent attempt has started since this one ended the earlier ones
		x.capture.endLocked(errAnother)
	}
	x.capture = c
	fixed()
	return nil
}

// take adds a present extent. Called with index.mu held.
func (c *capture) take(e block.ExtentIndex, scope captureScope, identical bool) error {
	x, g, n := c.index, c.group(e), e%slotsPerPage
	if g.taken |= 1 << n; scope.extents || scope.regions && c.hadSums {
		g.pendingExtents |= 1 << n
	}
	if start := int64(e) * x.geometry.ExtentSize; start < c.limit && scope.regions {
		g.pending[n] = x.geometry.Regions(e, start, min(x.geometry.ExtentSize, c.limit-start))
	}
	switch r := x.record(e); {
	case r == nil:
	case r.busy > 0:
		return fmt.Errorf("%w: a write is in progress on extent %d", block.ErrUnavailable, e)
	case !identical:
		if g.behind[n] = r.differing(); r.flags&suspect != 0 {
			g.suspect |= 1 << n
		}
	}
	return nil
}

// group returns nil if the capture has no extent of e's index group. c may be nil.
func (c *capture) group(e block.ExtentIndex) *capturedGroup {
	if c == nil || int(e/slotsPerPage) >= len(c.groups) {
		return nil
	}
	return c.groups[e/slotsPerPage]
}

// takes reports whether the image had an extent at the moment.
func (c *capture) takes(e block.ExtentIndex) bool {
	g := c.group(e)
	return g != nil && g.taken>>(e%slotsPerPage)&1 != 0
}

// extents yields the extents that it takes, in order.
func (c *capture) extents(yield func(block.ExtentIndex) bool) {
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

// marks returns the behind bits of an extent that it takes, and whether that was suspect.
func (c *capture) marks(e block.ExtentIndex) (behind uint64, isSuspect bool) {
	g, n := c.group(e), e%slotsPerPage
	return g.behind[n], g.suspect>>n&1 != 0
}

// pendingLocked returns what is pending of an extent. Called with index.mu held; c may be nil.
func (c *capture) pendingLocked(e block.ExtentIndex) (regions uint64, whole bool) {
	g := c.group(e)
	if g == nil {
		return 0, false
	}
	return g.pending[e%slotsPerPage], g.pendingExtents>>(e%slotsPerPage)&1 != 0
}

// blocks reports whether a change of regions must wait. Called with index.mu held; c may be nil.
func (c *capture) blocks(e block.ExtentIndex, regions uint64) bool {
	pending, whole := c.pendingLocked(e)
	return whole || pending&regions != 0
}

// pending returns the pending regions of an extent, and whether it is pending as a whole. Nothing is
// pending after the end.
func (c *capture) pending(e block.ExtentIndex) (regions uint64, whole bool) { return c.claim(e, 0) }

// claim is pending for a receiver that is about to take some regions.
func (c *capture) claim(e block.ExtentIndex, wanted uint64) (regions uint64, whole bool) {
	c.index.mu.Lock()
	defer c.index.mu.Unlock()
	if c.over != nil {
		return 0, false
	}
	regions, whole = c.pendingLocked(e)
	c.diverged = c.diverged || regions&wanted != 0
	return regions, whole
}

// claimRest returns the regions of an extent that the receiver lacks, and is about to take.
func (c *capture) claimRest(e block.ExtentIndex) uint64 {
	c.index.mu.Lock()
	defer c.index.mu.Unlock()
	c.diverged = true
	regions, _ := c.pendingLocked(e)
	return regions
}

// release lets writes change regions of an extent.
func (c *capture) release(e block.ExtentIndex, regions uint64) {
	c.index.mu.Lock()
	defer c.index.mu.Unlock()
	c.group(e).pending[e%slotsPerPage] &^= regions
}

// releaseExtent records that an extent is no longer pending as a whole.
func (c *capture) releaseExtent(e block.ExtentIndex) {
	c.index.mu.Lock()
	defer c.index.mu.Unlock()
	c.group(e).pendingExtents &^= 1 << (e % slotsPerPage)
}

// end ends the capture unless it is over. Writes then no longer wait for it.
func (c *capture) end(why error) {
	c.index.mu.Lock()
	defer c.index.mu.Unlock()
	c.endLocked(why)
}

func (c *capture) endLocked(why error) {
	if c.over == nil {
		c.over = why
		close(c.ended)
	}
	if c.index.capture == c {
		c.index.capture = nil
	}
}

// Done is closed when the capture has ended.
func (c *capture) Done() <-chan struct{} { return c.ended }

// outcome returns why the capture has ended, or nil while it is in progress.
func (c *capture) outcome() error {
	_, over := c.state()
	return over
}

// state is outcome, and also reports whether the image may differ from the capture.
func (c *capture) state() (diverged bool, over error) {
	c.index.mu.Lock()
	defer c.index.mu.Unlock()
	return c.diverged, c.over
}

func (x *index) currentCapture() *capture {
	x.mu.Lock()
	defer x.mu.Unlock()
	return x.capture
}

func (x *index) giveCaptured(e block.ExtentIndex, regions uint64) {
	if c := x.currentCapture(); c != nil {
		c.receiver.give(e, regions)
	}
}

func (x *index) giveAllCaptured(extents []block.ExtentIndex) error {
	if c := x.currentCapture(); c != nil {
		return c.receiver.giveAll(extents)
	}
	return nil
}

// owing reports whether a range has regions pending for a capture, so overwriting it needs space.
func (x *index) owing(off, length int64) bool {
	x.mu.Lock()
	defer x.mu.Unlock()
	for e := x.geometry.Extent(off); e <= x.geometry.Extent(off+length-1); e++ {
		if pending, _ := x.capture.pendingLocked(e); pending&x.geometry.Regions(e, off, length) != 0 {
			return true
		}
	}
	return false
}
