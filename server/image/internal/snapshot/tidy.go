package snapshot

import (
	"context"
	"errors"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/image/internal/device"
)

// TidySteps is how many steps one chain takes before it is the next one's turn.
const TidySteps = 256

// Stepper runs a short step of background work, unless that work must stop. It may repeat a step
// that fails, so a step must record its progress only after it has succeeded.
type Stepper func(do func() error) error

// while takes up to TidySteps steps of a task that is due, and reports whether it may need more.
func (step Stepper) while(due func() bool, do func() error) (more bool, err error) {
	for range TidySteps {
		if !due() {
			return false, nil
		}
		if err := step(do); err != nil {
			return false, err
		}
	}
	return true, nil
}

// SourceFilter selects source volumes.
type SourceFilter func(block.VolumeID) bool

// Tidy takes some steps of the chain's background work, and reports whether there are more.
func (h *History) Tidy(ctx context.Context, step Stepper, mayFree SourceFilter) (more bool, err error) {
	if err := step(h.Open); err != nil {
		return false, err
	}
	sweepSome := func(step Stepper) (bool, error) { return h.sweepSome(step, mayFree) }
	for _, task := range []func(Stepper) (bool, error){h.reshareSome, h.mergeSome, sweepSome} {
		more, failure := task(step)
		// A later task may free the space that this one lacks.
		if err = errors.Join(err, failure); more || failure != nil && !errors.Is(failure, block.ErrNoSpace) {
			return more, err
		}
	}
	return false, errors.Join(err, step(func() error {
		rest, err := h.Chain.Age()
		if err = errors.Join(err, h.Chain.Compact(ctx)); rest {
			return errors.Join(err, h.Borrow(h.Chain.Rest))
		}
		return err
	}))
}

// mergeSome continues the merges of deleted layers, and removes the chain after its last layer.
func (h *History) mergeSome(step Stepper) (more bool, err error) {
	merge := func() error { return h.Borrow(h.Chain.Merge) }
	more, err = step.while(h.Chain.Merging, merge)
	for more && h.Disk.LargeBlocks { // it frees its space only at the end, so no other may start
		more, err = step.while(h.Chain.Merging, merge)
	}
	if more || err != nil {
		return more, err
	}
	return false, step(h.RemoveIfUnused)
}

// sweep is the progress of a search for blocks that nothing needs: in the layers, and then in the
// base.
type sweep struct {
	layers []*chain.Layer
	off    int64 // in the first of them
	group  block.GroupIndex
}

// sweepSome continues the sweep, or starts one that is due.
func (h *History) sweepSome(step Stepper, mayFree SourceFilter) (more bool, err error) {
	due := func() bool {
		if h.sweep == nil && h.MayReclaim.Load() && mayFree(h.ID.Source) {
			h.MayReclaim.Store(false)
			h.sweep = &sweep{layers: h.Chain.Layers()}
		}
		return h.sweep != nil
	}
	return step.while(due, func() error { return h.Borrow(h.sweepStep) })
}

func (h *History) sweepStep(borrowed chain.Base) error {
	s := h.sweep
	if len(s.layers) > 0 {
		next, err := s.layers[0].Prune(borrowed, s.off)
		if err != nil && !errors.Is(err, block.ErrNotFound) {
			return err
		}
		if s.off = next; err != nil || next == block.MaxVolumeSize {
			s.layers, s.off = s.layers[1:], 0
		}
		return nil
	}
	i := BaseImage(borrowed)
	if i == nil || int64(s.group) >= i.Index.Geometry.ExtentGroups(i.Size()) {
		err := h.Chain.Commit(borrowed)
		if err == nil {
			h.sweep = nil
		}
		return err
	}
	if err := i.ReclaimExtentGroups([]block.GroupIndex{s.group}); err != nil {
		return err
	}
	s.group++
	return nil
}

// PlacedLayer is a layer and its chain.
type PlacedLayer struct {
	History *History
	*chain.Layer
}

// Layers lists the layers of all chains that can be opened, by volume.
func (s *Histories) Layers() map[block.VolumeID][]PlacedLayer {
	found := map[block.VolumeID][]PlacedLayer{}
	for _, h := range s.All() {
		if h.Open() == nil {
			for _, l := range h.Chain.Layers() {
				found[l.Volume] = append(found[l.Volume], PlacedLayer{h, l})
			}
		}
	}
	return found
}

// DeleteLayers deletes layers, and their chains with the last ones.
func DeleteLayers(list []PlacedLayer) error {
	for _, l := range list {
		h := l.History
		err := l.Delete()
		if h.MayReclaim.Store(true); err == nil {
			commit := func() error { return device.Unless(h.Borrow(h.Chain.Commit), ErrChainGone) }
			err = errors.Join(h.RemoveIfUnused(), h.Disk.Freeing(commit))
		}
		if err != nil {
			return h.Disk.FailOnIOError(err)
		}
	}
	return nil
}

// RemoveIfUnused removes a chain that has no layer, unless the source's image is its base.
func (h *History) RemoveIfUnused() error {
	unused := func() bool { return !h.Linked.Load() && len(h.Chain.Layers()) == 0 }
	if !unused() {
		return nil
	}
	if err := h.openBase(); err != nil {
		return device.Unless(err, ErrChainGone)
	}
	admit := h.excludeBorrowers()
	removing := !h.gone && unused() && (h.base == nil || h.base.Retired())
	if removing {
		h.gone = true
		h.histories.remove(h)
	}
	if admit(); !removing {
		return nil
	}
	return h.removeFiles()
}

// RemoveLeftovers repeats the removals of chains that have failed.
func (s *Histories) RemoveLeftovers() (err error) {
	for _, h := range s.takeLeftovers() {
		err = errors.Join(err, h.removeFiles())
	}
	return err
}

// removeFiles deletes the retired base and the chain's directory. After a failure, Tidy repeats it.
func (h *History) removeFiles() error {
	err := h.Retired.Owner.WhileClosed(false, h.removeClosed)
	if err != nil {
		h.histories.addLeftover(h)
	}
	return err
}

func (h *History) removeClosed() error {
	d := h.Disk
	if h.Chain != nil {
		h.Chain.Close()
	}
	if h.baseRemains = h.Retired.Exists.Swap(false) || h.baseRemains; h.baseRemains {
		if err := device.RemoveDir(d.Volumes, h.Retired.Dir); err != nil && !errors.Is(err, block.ErrNotFound) {
			return err
		}
	}
	all, err := d.Dir.OpenDir(SnapshotsDir)
	if err == nil {
		defer all.Close()
		err = device.RemoveDir(all, h.ID.String())
	}
	return device.Unless(err, block.ErrNotFound)
}

// Swept reports whether no sweep is due or running. It must not be called during Tidy.
func (h *History) Swept() bool { return !h.MayReclaim.Load() && h.sweep == nil }
