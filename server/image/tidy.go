package image

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
)

// tidySteps is how many steps one chain takes before it is the next one's turn.
const tidySteps = 256

// Tidy frees the space of deleted snapshots and sources, and compacts indexes. The disk's owner calls it
// after a Purge and every CheckpointEvery, one call at a time. A chain that has not changed since the
// previous call gives up its journal and its memory. The work resumes after any interruption.
func (d *Disk) Tidy(ctx context.Context) error {
	step := func(do func() error) error {
		if err := ctx.Err(); err != nil {
			return err
		}
		if err := d.enter(); err != nil {
			return err
		}
		defer d.leave()
		return d.freeing(do)
	}
	mayFree := d.freeable(step)
	errs := []error{step(d.releaseSuperseded), step(d.removeLeftovers), d.reclaimStrays(step, mayFree)}
	for pending := slices.Clone(d.histories.all()); len(pending) > 0 && ctx.Err() == nil; pending = pending[1:] {
		h := pending[0]
		more, err := h.tidy(ctx, step, mayFree)
		if more {
			pending = append(pending, h)
			_ = step(d.adjustBallast) // the last call reports the same errors
		}
		if err != nil && !errors.Is(err, errChainGone) && !errors.Is(err, block.ErrCorrupt) {
			errs = append(errs, fmt.Errorf("tidy the snapshots of volume %s on disk %s: %w", h.id.source, d.name, err))
		}
	}
	return errors.Join(append(errs, step(d.adjustBallast))...)
}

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

// freeable selects the volumes whose unneeded blocks may be freed. Those of a volume with a lost chain
// may be the last copy of its snapshots.
func (d *Disk) freeable(step stepper) sourceFilter {
	lost := sync.OnceValues(func() (sources []block.VolumeID, err error) {
		err = step(func() (err error) {
			if sources, err = d.lostChains(); errors.Is(err, block.ErrUnavailable) {
				return err
			}
			return nil // other errors may last, and must not stop all of the disk's sweeps
		})
		return sources, err
	})
	return func(id block.VolumeID) bool {
		sources, err := lost()
		return err == nil && !slices.Contains(sources, id)
	}
}

// reclaimStrays frees some of the stray extent groups of each open image.
func (d *Disk) reclaimStrays(step stepper, mayFree sourceFilter) (err error) {
	for _, i := range d.OpenImages() {
		runs := i.strayRuns()
		if len(runs) == 0 || !mayFree(i.id) {
			continue
		}
		d.log.Info("freeing extent groups that no snapshot uses", "disk_id", d.name, "volume_id", i.name, "runs", len(runs))
		for _, run := range runs[:min(len(runs), tidySteps/block.ExtentsPerRun)] {
			failure := step(func() error {
				return i.operation("free extents of volume "+i.name, func() error { return i.reclaimRuns([]block.RunIndex{run}) })
			})
			if failure != nil && !errors.Is(failure, block.ErrShutdown) {
				err = errors.Join(err, failure)
				break
			}
		}
	}
	return err
}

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
	b, ok := borrowed.(base)
	if !ok || int64(s.run) >= b.image.index.geometry.Runs(b.image.Size()) {
		err := h.chain.Commit(borrowed)
		if err == nil {
			h.sweep = nil
		}
		return err
	}
	if err := b.image.reclaimRuns([]block.RunIndex{s.run}); err != nil {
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
func (d *Disk) layers() map[block.VolumeID][]placedLayer {
	found := map[block.VolumeID][]placedLayer{}
	for _, h := range d.histories.all() {
		if h.open() == nil {
			for _, l := range h.chain.Layers() {
				found[l.Volume] = append(found[l.Volume], placedLayer{h, l})
			}
		}
	}
	return found
}

// orphans lists the snapshots that have more layers than logged images, and the sources of damaged
// chains.
func (d *Disk) orphans() (ids []block.VolumeID) {
	for id, list := range d.layers() {
		if h := d.place(id); h.cutting.Load() == 0 && (!h.exists.Load() || len(list) > 1 || d.findDataFile(id) == nil) {
			ids = append(ids, id)
		}
	}
	for _, h := range d.histories.all() {
		if errors.Is(h.open(), block.ErrCorrupt) {
			ids = append(ids, h.id.source)
		}
	}
	return ids
}

// releaseSuperseded deletes the layers of earlier attempts, once a snapshot's image names another.
func (d *Disk) releaseSuperseded() (err error) {
	found := d.layers()
	maps.DeleteFunc(found, func(id block.VolumeID, list []placedLayer) bool { return len(list) < 2 })
	for _, id := range slices.SortedFunc(maps.Keys(found), compareVolumes) {
		err = errors.Join(err, release(d.unusedLayers(id, found[id], noProof)))
	}
	return err
}

// purgeLayers is the part of Purge that concerns chains.
func (d *Disk) purgeLayers(id block.VolumeID) error {
	err := release(d.unusedLayers(id, d.layers()[id], purgeProof))
	for _, h := range d.histories.of(id) {
		if h.open() == nil {
			err = errors.Join(err, h.removeIfUnused())
		}
	}
	return err
}

// proof is what the disk's owner knows about a snapshot.
type proof uint8

const (
	noProof    proof = iota
	purgeProof       // it is deleted, or its replicas are in sync
	notMember        // it has no replica on this disk
)

// unusedLayers returns those of a snapshot's layers that may be deleted; SNAPSHOTS.md has the table.
func (d *Disk) unusedLayers(id block.VolumeID, list []placedLayer, p proof) []placedLayer {
	if len(list) == 0 {
		return nil
	}
	h := d.place(id)
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.cutting.Load() > 0 || !h.exists.Load() && p == noProof {
		return nil
	}
	if !h.exists.Load() {
		return list
	}
	img, err := h.open(d, id)
	if err != nil {
		return nil
	}
	if p != notMember && !img.hasExtents() { // a seal creates such an image if the directory has vanished
		if replaced, _ := d.quarantined(id.String()); len(replaced) == 0 {
			return nil
		}
	}
	return slices.DeleteFunc(list, func(l placedLayer) bool { return img.logged != nil && img.logged.layer == l.Layer })
}

// PurgeAttempts deletes the layers that unfinished attempts to take a snapshot have left. The caller
// must have proof that the disk is no member of that snapshot. It has no effect if the snapshot has a
// quarantined image.
func (d *Disk) PurgeAttempts(id block.VolumeID) error {
	if err := d.enter(); err != nil {
		return err
	}
	defer d.leave()
	if replaced, err := d.quarantined(id.String()); err != nil || len(replaced) > 0 {
		return err
	}
	return release(d.unusedLayers(id, d.layers()[id], notMember))
}

func release(list []placedLayer) error {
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
		h.disk.histories.remove(h)
	}
	if admit(); !removing {
		return nil
	}
	return h.removeFiles()
}

// removeLeftovers repeats the removals of chains that have failed.
func (d *Disk) removeLeftovers() (err error) {
	for _, h := range d.histories.takeLeftovers() {
		err = errors.Join(err, h.removeFiles())
	}
	return err
}

// removeFiles deletes the retired base and the chain's directory. After a failure, Tidy repeats it.
func (h *history) removeFiles() (err error) {
	d := h.disk
	defer func() {
		if err != nil {
			d.histories.addLeftover(h)
		}
	}()
	h.retired.mu.Lock()
	defer h.retired.mu.Unlock()
	if _ = h.retired.close(false); h.chain != nil {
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
