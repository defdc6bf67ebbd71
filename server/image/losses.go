package image

import "github.com/gabion-storage/gabion/server/block"

// Damaged lists, in order, the regions in which the disk has found bad blocks that no primary has
// inspected since.
func (i *Image) Damaged() []block.ExtentMarks { return i.index.regionsOf(i.entry.losses.get().Ranges) }

// MarkDamaged turns the Damaged regions into dirty bits, which a new primary reconciles. Call it
// after the first Seal of a generation and SetChecksums.
func (i *Image) MarkDamaged() error {
	damage := i.entry.losses.get()
	if len(damage.Ranges) == 0 {
		return nil
	}
	return i.operation("mark the bad blocks of volume "+i.name, func() (err error) {
		if i.content.canReconcile(damage) {
			err = i.index.markBehind(damage.Ranges, damage.Mismatch)
		}
		if err == nil {
			i.entry.losses.remove(damage.Ranges)
		}
		return err
	})
}
