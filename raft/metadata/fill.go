package metadata

import (
	"cmp"
	"fmt"
	"iter"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// The fill of a live restore follows its load; see server/primary/RESTORES.md.

// liveLevel is the feature level from which a restore can be live.
const liveLevel = 13

// Restoring yields the volumes with an unfinished load or fill, in id order.
func (v *View) Restoring() iter.Seq[*metapb.Volume] {
	return matching(v.busy, func(vol *volume) bool { return vol.Loading() || vol.Filling() })
}

// filled returns ErrUnavailable while a live restore fills the volume, so that callers wait.
func (v *volume) filled() error {
	if !v.Filling() {
		return nil
	}
	return fmt.Errorf("%w: volume %q still lacks %s of %s: try again when `gabion volume show %s` shows that it is restored",
		block.ErrUnavailable, v.Name, block.FormatSize(v.Missing().Bytes()), v.Load.Content(), v.Id)
}

// beginFill finishes a live load with all data up to an offset still missing.
func (d *draft) beginFill(v *volume, end int64) (*metapb.Volume, error) {
	next := v.changed()
	l := next.Load
	l.Live, l.Finished, l.Offset, l.Missing, l.Failure, l.Permanent = false, true, end, block.RangeSet{0, end}, "", false
	if !next.Missing().Valid(v.Size) {
		return nil, fmt.Errorf("%w: offset %d is outside volume %q, which has %d bytes", block.ErrInvalid, end, v.Name, v.Size)
	}
	next.Format = metapb.Volume_DONE // without extent groups it would count as blank
	d.emitVolume(fillStarted, next, "", "volume %q can be used, and is being filled from %s", v.Name, l.Content())
	return d.store(next), nil
}

// reportRestore keeps the version until the fill ends, so that reports never make the primary's
// fenced commands stale.
func (d *draft) reportRestore(c *metapb.ReportRestoreRequest) error {
	v, err := d.find(c.VolumeId)
	if err != nil {
		return err
	}
	if !block.RangeSet(c.Filled).Valid(v.Size) {
		return fmt.Errorf("%w: the filled ranges of volume %q are out of order or out of range", block.ErrInvalid, v.Name)
	}
	err = cmp.Or(v.checkFence(&metapb.Fence{Generation: c.Generation, Version: v.Version}), checkText("a live restore", c.Failure))
	if err != nil || !v.Filling() {
		return err
	}
	next := v.annotated()
	next.Load.Missing, next.Load.Failure, next.Load.Permanent = v.Missing().Without(c.Filled), c.Failure, c.Damaged
	switch {
	case !next.Filling():
		next = next.changed() // so that the replicas stop describing it as incomplete
		next.Load.Failure, next.Load.Permanent = "", false
		d.emitVolume(LoadFinished, next, v.grant.GetNode(), "volume %q has all data of %s", v.Name, v.Load.Content())
	case c.Failure != "" && v.Load.Failure == "", c.Damaged && !v.Load.Permanent: // the text varies with the object
		d.emitVolume(LoadFailed, next, v.grant.GetNode(), "filling volume %q failed: %s", v.Name, c.Failure)
	}
	d.store(next)
	return nil
}

// releaseFill gives up the ranges that a failed fill still lacks.
func (d *draft) releaseFill(v *volume) (*metapb.Volume, error) {
	if v.Load.Failure == "" {
		return nil, fmt.Errorf("%w: the live restore of volume %q has no failure: let it finish, or delete the volume", block.ErrPrecondition, v.Name)
	}
	next := v.changed()
	next.abandonFill()
	d.emitVolume(LoadFinished, next, v.grant.GetNode(), "volume %q was released, although it lacks parts of %s", v.Name, v.Load.Content())
	return d.store(next), nil
}

// abandonFill gives up what a changed volume still lacks.
func (v *volume) abandonFill() {
	if v.Filling() {
		v.Load.Loader, v.Load.Missing, v.Load.Failure, v.Load.Permanent = metapb.ReleasedLoader, nil, "", false
	}
}
