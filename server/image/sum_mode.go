package image

import (
	"fmt"

	"github.com/gabion-storage/gabion/server/block"
)

// This file turns checksums on and off; see "Switching on and off" in CHECKSUMS.md.

// SetChecksums turns verification and maintenance of checksums on or off. No other operation may be
// running. Turning them on durably upgrades the index to version 2.
func (i *Image) SetChecksums(on bool) error {
	if err := i.enter(); err != nil {
		return err
	}
	defer i.leave()
	if i.logged != nil {
		i.logged.verifies.Store(on)
		i.logged.layer.SetChecked(on)
		return nil
	}
	i.mode.Lock()
	defer i.mode.Unlock()
	if err := i.setSumming(on); err != nil {
		return err
	}
	i.sums.verifies.Store(on)
	return nil
}

// verifies reports whether checksums are on.
func (i *Image) verifies() bool {
	if i.logged != nil {
		return i.logged.verifies.Load()
	}
	return i.sums.on()
}

// setSumming decides whether the writes that begin later keep head.sum up to date.
func (i *Image) setSumming(on bool) error {
	x := &i.index
	x.turn.Lock()
	defer x.turn.Unlock()
	// An older server would use a header slot of version 1, and then write without checksums.
	for ; on && x.oldSlots > 0; x.oldSlots-- {
		h := x.header
		h.format2 = true
		if err := x.writeHeader(h); err != nil {
			return fmt.Errorf("enable checksums of volume %s: %w", i.name, err)
		}
	}
	x.mu.Lock()
	defer x.mu.Unlock()
	x.format2 = x.header.format2
	x.summing.Store(on)
	return nil
}

// keepSums makes a base maintain head.sum for its snapshots until the next seal, even if its own
// checksums are off. Writes may be running: those without checksums change only blocks that have none.
func (i *Image) keepSums() error {
	if i.index.summing.Load() {
		return nil
	}
	i.moves.Lock() // uncover must have ended
	defer i.moves.Unlock()
	return i.setSumming(true)
}

// uncover prepares an extent for writes without checksums. It discards those that the extent has,
// unless snapshots share them.
func (i *Image) uncover(e block.ExtentIndex) error {
	if i.hasSnapshots() {
		return i.keepSums()
	}
	i.moves.Lock()
	defer i.moves.Unlock()
	x := &i.index
	x.turn.Lock()
	defer x.turn.Unlock()
	x.mu.Lock()
	r := x.record(e)
	recorded := r != nil && r.hasSums()
	x.mu.Unlock()
	if r == nil || x.summing.Load() {
		return nil // begin decides again
	}
	if recorded {
		err := x.rewrite([]block.ExtentIndex{e}, func(s *slot) { s.flags, s.stale, s.paged = s.flags&^(summed|suspect), 0, 0 })
		if err != nil {
			return err
		}
	}
	defer i.backlog.examine(x.rangeOf(e)) // to reserve its pages again
	return i.sums.forget(e, true)
}
