package image

import (
	"slices"
	"sync"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
)

// maxLosses is the number of ranges beyond which a volume's losses are rounded outwards.
const maxLosses = 256

// losses is the bad blocks of a volume that its primary has not seen; see "Bad blocks" in
// SNAPSHOTS.md.
type losses struct {
	mu     sync.Mutex
	damage chain.Damage // its ranges are replaced on every change
}

// add reports whether these are the only losses.
func (s *losses) add(more chain.Damage) (first bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	first, all := len(s.damage.Ranges) == 0, s.damage.Union(more.Ranges)
	for unit := int64(block.MaxFill); len(all) > maxLosses; unit *= 2 {
		all, more.Mismatch = roundOut(all, unit), true // the added blocks may be readable and wrong
	}
	s.damage = chain.Damage{Ranges: all, Mismatch: more.Mismatch || s.damage.Mismatch && !first}
	return first
}

func roundOut(set grid.Ranges, unit int64) (rounded grid.Ranges) {
	var last grid.Range
	for _, r := range set {
		last = grid.Range{Off: max(last.End, r.Off/unit*unit), End: (r.End + unit - 1) / unit * unit}
		rounded.Add(last)
	}
	return rounded
}

func (s *losses) get() chain.Damage {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.damage
}

func (s *losses) remove(set grid.Ranges) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.damage.Ranges = s.damage.Without(set)
}

// noteLosses records bad blocks of a volume, whose image need not exist yet. It does not block.
func (d *Disk) noteLosses(id block.VolumeID, damage chain.Damage) {
	if len(damage.Ranges) > 0 && d.place(id).losses.add(damage) {
		d.foundDamage()
	}
}

// noteUnreadable records that a background task has failed to read a range of head.img.
func (i *Image) noteUnreadable(off, length int64, err error) {
	i.disk.noteReadError(err)
	i.disk.noteLosses(i.id, chain.Damage{Ranges: grid.Ranges{grid.WholeBlocks(off, length)}})
}

// noteBad records the bad ones among blocks that a task has read from the image.
func (i *Image) noteBad(b chain.Blocks, set grid.Ranges) {
	i.disk.noteLosses(i.id, chain.DamageIn(b, set))
	if i.logged != nil {
		i.logged.noteBadInBase(b, set)
	}
}

// noteBadInBase is noteBad only for the source, whose blocks no repair of the snapshot rewrites.
func (l *logged) noteBadInBase(b chain.Blocks, set grid.Ranges) {
	if bad := chain.DamageIn(b, set); len(bad.Ranges) > 0 && !l.history.retired.exists.Load() {
		inBase := bad.Within(chain.Where(l.layer.Guess(b.Range()), chain.Inherited))
		l.image.disk.noteLosses(l.history.id.source, chain.DamageIn(b, inBase))
	}
}

// noteLostExtents records those of the extents that the image lacks and its snapshots need.
func (i *Image) noteLostExtents(extents []block.ExtentIndex) {
	var lost chain.Damage
	for _, e := range slices.Compact(slices.Sorted(slices.Values(extents))) {
		if r := i.index.rangeOf(e); !i.index.holds(e) && i.mustSave(r.Off, r.Len()) {
			lost.Add(r)
		}
	}
	if len(lost.Ranges) == 0 {
		return
	}
	for _, l := range i.history().chain.Layers() {
		i.disk.noteLosses(l.Volume, lost)
	}
}

func (i *Image) losses() *losses { return &i.disk.place(i.id).losses }

// Damaged lists, in order, the regions in which the disk has found bad blocks that no primary has
// inspected since.
func (i *Image) Damaged() []block.ExtentMarks { return i.index.regionsOf(i.losses().get().Ranges) }

// MarkDamaged turns the Damaged regions into dirty bits, which a new primary reconciles. Call it
// after the first Seal of a generation and SetChecksums.
func (i *Image) MarkDamaged() error {
	damage := i.losses().get()
	if len(damage.Ranges) == 0 {
		return nil
	}
	return i.operation("mark the bad blocks of volume "+i.name, func() (err error) {
		// Without checksums, a reconciliation may copy a bad block that can be read to other replicas.
		if i.verifies() || i.logged != nil && !damage.Mismatch {
			err = i.index.markBehind(damage.Ranges, damage.Mismatch)
		}
		if err == nil {
			i.losses().remove(damage.Ranges)
		}
		return err
	})
}
