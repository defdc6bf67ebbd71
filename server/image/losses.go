package image

import "github.com/gabion-storage/gabion/internal/block"

// Damaged lists, in order, the regions in which the disk has found bad blocks that no primary has
// inspected since.
func (i *Image) Damaged() []block.ExtentMarks {
	return i.handle.Index.RegionsOf(i.handle.Entry.Losses.Get().Ranges)
}

// MarkDamaged turns the Damaged regions into dirty bits, which a new primary reconciles. Call it
// after the first Seal of a generation and SetChecksums.
func (i *Image) MarkDamaged() error {
	damage := i.handle.Entry.Losses.Get()
	if len(damage.Ranges) == 0 {
		return nil
	}
	return i.handle.Operation("mark the bad blocks of volume "+i.handle.Name, func() (err error) {
		if i.content.CanReconcile(damage) {
			err = i.handle.Index.MarkBehind(damage.Ranges, damage.Mismatch)
		}
		if err == nil {
			i.handle.Entry.Losses.Remove(damage.Ranges)
		}
		return err
	})
}
