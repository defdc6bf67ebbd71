package index

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"math/bits"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
)

// CheckInvariants returns the first invariant that the index breaks in memory. It is for tests, and
// visits all records. Operations may be running.
func (x *Index) CheckInvariants() error {
	x.mu.Lock()
	defer x.mu.Unlock()
	if err := cmp.Or(x.checkGroups(), x.DirtyBits.checkQueue(), x.Captures.checkCapture(), x.Coverage.checkSums()); err != nil {
		return fmt.Errorf("index of %s: %w", x.file.name, err)
	}
	return nil
}

// checkGroups also compares the records' counts of accesses with the totals.
func (x *Index) checkGroups() error {
	var accesses int32
	for first, g := range x.groups {
		if both := g.present.Load() & g.kept.Load(); both != 0 {
			return fmt.Errorf("extent %d is both present and kept", int(first)+bits.TrailingZeros64(both))
		}
		for n := 0; g.live != nil && n < len(g.live); n++ {
			r, e := &g.live[n], first+block.ExtentIndex(n)
			if broken := x.brokenRule(r, e); broken != "" {
				return fmt.Errorf("extent %d %s: %+v", e, broken, *r)
			}
			accesses += r.busy + r.amending
		}
	}
	switch running := x.running[0] + x.running[1]; {
	case min(x.running[0], x.running[1]) < 0, running > accesses, running == 0 && accesses > 0:
		return fmt.Errorf("%v accesses are running, but the records count %d", x.running, accesses)
	case x.WriteCount.synced.Load() > x.WriteCount.completed.Load():
		return errors.New("a sync covers writes that have not finished")
	}
	return nil
}

// brokenRule describes what is wrong with the record of e, or returns "".
func (x *Index) brokenRule(r *record, e block.ExtentIndex) string {
	_, stored := x.Coverage.coverageOf(e)
	switch {
	case r.Extent != e:
		return "has the record of another extent"
	case !r.damaged && (x.Present(e) && r.Flags&Present == 0 || x.Kept(e) && r.Flags&Kept == 0):
		return "is available without the flag for that"
	case r.busy < 0 || r.amending < 0:
		return "has finished more accesses than it has begun"
	case r.busy > 0 && x.Present(e) && r.dirty() == 0:
		return "is being written without dirty bits"
	case r.spare&^r.Behind != 0:
		return "has spare bits that are not set"
	case r.wanted|r.wantedStale != 0 && !r.queued:
		return "has requested bits that no commit will store"
	case x.Holds(e) && r.Paged&^stored != 0:
		return "records pages that head.sum lacks"
	}
	return ""
}

func (d *DirtyBits) checkQueue() error {
	for _, r := range d.queue {
		if !r.queued || d.record(r.Extent) != r {
			return fmt.Errorf("the queue has a record of extent %d that is evicted or not queued", r.Extent)
		}
	}
	return nil
}

func (cs *Captures) checkCapture() error {
	c := cs.current
	if c == nil {
		return nil
	}
	if c.over != nil {
		return errors.New("writes wait for a capture that has ended")
	}
	for k, g := range c.groups {
		for n := 0; g != nil && n < slotsPerPage; n++ {
			if e := block.ExtentIndex(k*slotsPerPage + n); c.blocks(e, Everywhere) && !c.Takes(e) {
				return fmt.Errorf("extent %d is pending for a capture that does not take it", e)
			}
		}
	}
	return nil
}

func (c *Coverage) checkSums() error {
	if c.summing.Load() && !c.mayHaveSums {
		return errors.New("writes keep checksums that the header does not announce")
	}
	for _, e := range slices.Sorted(maps.Keys(c.uncertain)) {
		if r := c.record(e); c.Holds(e) && (r == nil || r.Stale == 0) {
			return fmt.Errorf("extent %d has uncertain pages, which a crash would make trusted", e)
		}
	}
	return nil
}
