package image

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"

	"github.com/gabion-storage/gabion/server/block"
)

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
	errs := []error{step(d.releaseSuperseded), step(d.histories.removeLeftovers), d.reclaimStrays(step, mayFree)}
	for pending := slices.Clone(d.histories.all()); len(pending) > 0 && ctx.Err() == nil; pending = pending[1:] {
		h := pending[0]
		more, err := h.tidy(ctx, step, mayFree)
		if more {
			pending = append(pending, h)
			_ = step(d.histories.adjustBallast) // the last call reports the same errors
		}
		if err != nil && !errors.Is(err, errChainGone) && !errors.Is(err, block.ErrCorrupt) {
			errs = append(errs, fmt.Errorf("tidy the snapshots of volume %s on disk %s: %w", h.id.source, d.name, err))
		}
	}
	return errors.Join(append(errs, step(d.histories.adjustBallast))...)
}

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
		runs := d.histories.strayRuns(i.handle)
		if len(runs) == 0 || !mayFree(i.id) {
			continue
		}
		d.log.Info("freeing extent groups that no snapshot uses", "disk_id", d.name, "volume_id", i.name, "runs", len(runs))
		for _, run := range runs[:min(len(runs), tidySteps/block.ExtentsPerRun)] {
			failure := step(func() error {
				return i.operation("free extents of volume "+i.name, func() error { return i.content.reclaimRuns([]block.RunIndex{run}) })
			})
			if failure != nil && !errors.Is(failure, block.ErrShutdown) {
				err = errors.Join(err, failure)
				break
			}
		}
	}
	return err
}

// orphans lists the snapshots that have more layers than logged images, and the sources of damaged
// chains.
func (d *Disk) orphans() (ids []block.VolumeID) {
	for id, list := range d.histories.layers() {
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
	found := d.histories.layers()
	maps.DeleteFunc(found, func(id block.VolumeID, list []placedLayer) bool { return len(list) < 2 })
	for _, id := range slices.SortedFunc(maps.Keys(found), compareVolumes) {
		err = errors.Join(err, deleteLayers(d.unusedLayers(id, found[id], noProof)))
	}
	return err
}

// purgeLayers is the part of Purge that concerns chains.
func (d *Disk) purgeLayers(id block.VolumeID) error {
	err := deleteLayers(d.unusedLayers(id, d.histories.layers()[id], purgeProof))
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
	img, err := h.open()
	if err != nil {
		return nil
	}
	if p != notMember && !img.hasExtents() { // a seal creates such an image if the directory has vanished
		if replaced, _ := d.quarantined(id.String()); len(replaced) == 0 {
			return nil
		}
	}
	return slices.DeleteFunc(list, func(l placedLayer) bool {
		used := img.content.layerIn(l.history)
		return used != nil && used.layer == l.Layer
	})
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
	return deleteLayers(d.unusedLayers(id, d.histories.layers()[id], notMember))
}
