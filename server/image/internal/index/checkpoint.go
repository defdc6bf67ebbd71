package index

// maxUncertainPages bounds the pages that one checkpoint rewrites after a crash.
const maxUncertainPages = 2048

// Selection says which stale bits a checkpoint clears.
type Selection uint8

// The selections.
const (
	NoRegions   Selection = iota
	AgedRegions           // not written since the previous such checkpoint, nor kept by the budget
	IdleExtents           // without a write in flight
)

// recordChange is what a checkpoint changes in one record.
type recordChange struct {
	record  *record // stays in memory, because it has stale bits
	regions uint64  // stale bits to clear
	paged   uint32
}

// Checkpoint makes the checksums durable, and clears the selected stale bits. writePages loads some
// pages of head.sum, and then writes all that are dirty.
func (x *Index) Checkpoint(which Selection, writePages func(load []int64) error, syncData, syncPages func() error) error {
	// A caller that needs durability must wait for a running checkpoint, which clears memory first.
	if which != NoRegions && !x.hasStale() {
		return nil
	}
	x.moves.Lock() // no extent may lose its checksums meanwhile
	defer x.moves.Unlock()
	plan := x.selectStale(which)
	var uncertain []int64
	if which != NoRegions {
		uncertain = x.Coverage.someUncertainPages(maxUncertainPages)
	}
	if err := writePages(uncertain); err != nil {
		return err
	}
	if x.noteStored(plan) {
		if err := syncData(); err != nil {
			return err
		}
	}
	if err := syncPages(); err != nil {
		return err
	}
	return x.commitCheckpoint(plan)
}

// selectStale lists the records with stale bits, and selects regions whose writes have all ended.
func (x *Index) selectStale(which Selection) (plan []recordChange) {
	x.mu.Lock()
	previous := x.period ^ 1
	aged := which == AgedRegions && x.running[previous] == 0
	x.mu.Unlock()
	x.each(func(r *record) {
		if r.Stale == 0 || !x.Holds(r.Extent) { // the pages of a truncated extent are unknown
			return
		}
		next := recordChange{record: r}
		switch {
		case aged:
			next.regions, r.touched = r.Stale&^(r.touched|r.activity.kept), 0
		case which == IdleExtents && r.busy+r.amending == 0:
			next.regions, r.touched = r.Stale, 0
		}
		plan = append(plan, next)
	})
	// Only now, so that every write whose trace was erased above belongs to the period that ends.
	if aged {
		x.mu.Lock()
		x.period = previous
		x.mu.Unlock()
	}
	return plan
}

// noteStored completes the plan with the pages that the file has now. It reports whether any stale
// bits are left to clear.
func (x *Index) noteStored(plan []recordChange) (clears bool) {
	for n := range plan {
		next := &plan[n]
		x.mu.Lock()
		_, next.paged = x.Coverage.coverageOf(next.record.Extent)
		for _, page := range x.Coverage.uncertainPages(next.record.Extent) {
			next.regions &^= x.Coverage.layout.PageRegions(page)
		}
		x.mu.Unlock()
		clears = clears || next.regions != 0
	}
	return clears
}

// commitCheckpoint commits a checkpoint whose data and pages are durable.
func (x *Index) commitCheckpoint(plan []recordChange) error {
	x.file.turn.Lock()
	defer x.file.turn.Unlock()
	var batch []*record
	var slots []Slot
	both := false
	for _, next := range plan {
		x.mu.Lock()
		r := next.record
		if regions := next.regions &^ r.touched; regions != 0 || r.Paged != next.paged {
			both = both || r.Paged != next.paged
			// From here a new writer must set the bits again, and therefore waits for the turn.
			r.Stale, r.Paged = r.Stale&^regions, next.paged
			r.toPageA()
			batch, slots = append(batch, r), append(slots, r.Slot)
		}
		x.mu.Unlock()
	}
	if len(batch) == 0 {
		return nil
	}
	if err := x.file.writeSlots(slots); err != nil || !both {
		return x.file.mustPersist(err)
	}
	x.mu.Lock()
	for n, r := range batch {
		r.Counter++
		slots[n].Counter++
	}
	x.mu.Unlock()
	return x.file.mustPersist(x.file.writeSlots(slots))
}
