package image

import (
	"context"
	"errors"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
)

// tidySteps is how many steps one chain takes before it is the next one's turn.
const tidySteps = 256

// stepper runs a short step of background work, unless that work must stop. It may repeat a step
// that fails, so a step must record its progress only after it has succeeded.
type stepper func(do func() error) error

// while takes up to tidySteps steps of a task that is due, and reports whether it may need more.
func (step stepper) while(due func() bool, do func() error) (more bool, err error) {
	for range tidySteps {
		if !due() {
			return false, nil
		}
		if err := step(do); err != nil {
			return false, err
		}
	}
	return true, nil
}

// sourceFilter selects source volumes.
type sourceFilter func(block.VolumeID) bool

// tidy takes some steps of the chain's background work, and reports whether there are more.
func (h *history) tidy(ctx context.Context, step stepper, mayFree sourceFilter) (more bool, err error) {
	if err := step(h.open); err != nil {
		return false, err
	}
	sweepSome := func(step stepper) (bool, error) { return h.sweepSome(step, mayFree) }
	for _, task := range []func(stepper) (bool, error){h.reshareSome, h.mergeSome, sweepSome} {
		more, failure := task(step)
		// A later task may free the space that this one lacks.
		if err = errors.Join(err, failure); more || failure != nil && !errors.Is(failure, block.ErrNoSpace) {
			return more, err
		}
	}
	return false, errors.Join(err, step(func() error {
		rest, err := h.chain.Age()
		if err = errors.Join(err, h.chain.Compact(ctx)); rest {
			return errors.Join(err, h.borrow(h.chain.Rest))
		}
		return err
	}))
}

// mergeSome continues the merges of deleted layers, and removes the chain after its last layer.
func (h *history) mergeSome(step stepper) (more bool, err error) {
	merge := func() error { return h.borrow(h.chain.Merge) }
	more, err = step.while(h.chain.Merging, merge)
	for more && h.disk.largeBlocks { // it frees its space only at the end, so no other may start
		more, err = step.while(h.chain.Merging, merge)
	}
	if more || err != nil {
		return more, err
	}
	return false, step(h.removeIfUnused)
}

// sweep is the progress of a search for blocks that nothing needs: in the layers, and then in the base.
type sweep struct {
	layers []*chain.Layer
	off    int64 // in the first of them
	run    block.RunIndex
}

// sweepSome continues the sweep, or starts one that is due.
func (h *history) sweepSome(step stepper, mayFree sourceFilter) (more bool, err error) {
	due := func() bool {
		if h.sweep == nil && h.mayReclaim.Load() && mayFree(h.id.source) {
			h.mayReclaim.Store(false)
			h.sweep = &sweep{layers: h.chain.Layers()}
		}
		return h.sweep != nil
	}
	return step.while(due, func() error { return h.borrow(h.sweepStep) })
}

func (h *history) sweepStep(borrowed chain.Base) error {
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
	i := baseImage(borrowed)
	if i == nil || int64(s.run) >= i.index.geometry.Runs(i.Size()) {
		err := h.chain.Commit(borrowed)
		if err == nil {
			h.sweep = nil
		}
		return err
	}
	if err := i.reclaimRuns([]block.RunIndex{s.run}); err != nil {
		return err
	}
	s.run++
	return nil
}

// placedLayer is a layer and its chain.
type placedLayer struct {
	history *history
	*chain.Layer
}

// layers lists the layers of all chains that can be opened, by volume.
func (s *histories) layers() map[block.VolumeID][]placedLayer {
	found := map[block.VolumeID][]placedLayer{}
	for _, h := range s.all() {
		if h.open() == nil {
			for _, l := range h.chain.Layers() {
				found[l.Volume] = append(found[l.Volume], placedLayer{h, l})
			}
		}
	}
	return found
}

// deleteLayers deletes layers, and their chains with the last ones.
func deleteLayers(list []placedLayer) error {
	for _, l := range list {
		h := l.history
		err := l.Delete()
		if h.mayReclaim.Store(true); err == nil {
			commit := func() error { return unlessGone(h.borrow(h.chain.Commit)) }
			err = errors.Join(h.removeIfUnused(), h.disk.freeing(commit))
		}
		if err != nil {
			return h.disk.failOnIOError(err)
		}
	}
	return nil
}

func unlessGone(err error) error {
	if errors.Is(err, errChainGone) {
		return nil
	}
	return err
}

// removeIfUnused removes a chain that has no layer, unless the source's image is its base.
func (h *history) removeIfUnused() error {
	unused := func() bool { return !h.linked.Load() && len(h.chain.Layers()) == 0 }
	if !unused() {
		return nil
	}
	if err := h.openBase(); err != nil {
		return unlessGone(err)
	}
	admit := h.excludeBorrowers()
	removing := !h.gone && unused() && (h.base == nil || h.base.retired())
	if removing {
		h.gone = true
		h.histories.remove(h)
	}
	if admit(); !removing {
		return nil
	}
	return h.removeFiles()
}

// removeLeftovers repeats the removals of chains that have failed.
func (s *histories) removeLeftovers() (err error) {
	for _, h := range s.takeLeftovers() {
		err = errors.Join(err, h.removeFiles())
	}
	return err
}

// removeFiles deletes the retired base and the chain's directory. After a failure, Tidy repeats it.
func (h *history) removeFiles() error {
	err := h.retired.owner.whileClosed(false, h.removeClosed)
	if err != nil {
		h.histories.addLeftover(h)
	}
	return err
}

func (h *history) removeClosed() error {
	d := h.disk
	if h.chain != nil {
		h.chain.Close()
	}
	if h.baseRemains = h.retired.exists.Swap(false) || h.baseRemains; h.baseRemains {
		if err := removeDir(d.volumes, h.retired.dir); err != nil && !errors.Is(err, block.ErrNotFound) {
			return err
		}
	}
	all, err := d.dir.OpenDir(snapshotsDir)
	if err == nil {
		defer all.Close()
		err = removeDir(all, h.id.String())
	}
	if errors.Is(err, block.ErrNotFound) {
		return nil
	}
	return err
}

// Swept reports whether no sweep is due or running. It must not be called during tidy.
func (h *history) Swept() bool { return !h.mayReclaim.Load() && h.sweep == nil }
