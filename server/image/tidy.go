package image

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/snapshot"
	"github.com/gabion-storage/gabion/server/image/internal/volume"
)

// Tidy frees the space of deleted snapshots and sources, and compacts indexes. The disk's owner
// calls it after a Purge and every CheckpointEvery, one call at a time. A chain that has not
// changed since the previous call gives up its journal and its memory. The work resumes after any
// interruption.
func (d *Disk) Tidy(ctx context.Context) error {
	step := func(do func() error) error {
		if err := ctx.Err(); err != nil {
			return err
		}
		if err := d.device.Enter(); err != nil {
			return err
		}
		defer d.device.Leave()
		return d.device.Freeing(do)
	}
	mayFree := d.freeable(step)
	errs := []error{step(d.releaseSuperseded), step(d.histories.RemoveLeftovers), d.reclaimStrays(step, mayFree)}
	for pending := slices.Clone(d.histories.All()); len(pending) > 0 && ctx.Err() == nil; pending = pending[1:] {
		h := pending[0]
		more, err := h.Tidy(ctx, step, mayFree)
		if more {
			pending = append(pending, h)
			_ = step(d.histories.AdjustBallast) // the last call reports the same errors
		}
		if err != nil && !errors.Is(err, snapshot.ErrChainGone) && !errors.Is(err, block.ErrCorrupt) {
			errs = append(errs, fmt.Errorf("tidy the snapshots of volume %s on disk %s: %w", h.ID.Source, d.device.Name, err))
		}
	}
	return errors.Join(append(errs, step(d.histories.AdjustBallast))...)
}

// freeable selects the volumes whose unneeded blocks may be freed. Those of a volume with a lost
// chain may be the last copy of its snapshots.
func (d *Disk) freeable(step snapshot.Stepper) snapshot.SourceFilter {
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
func (d *Disk) reclaimStrays(step snapshot.Stepper, mayFree snapshot.SourceFilter) (err error) {
	for _, i := range d.OpenImages() {
		groups := d.histories.StrayExtentGroups(i.handle)
		if len(groups) == 0 || !mayFree(i.handle.ID) {
			continue
		}
		d.device.Log.Info("freeing extent groups that no snapshot uses", "disk_id", d.device.Name, "volume_id", i.handle.Name, "runs", len(groups))
		for _, group := range groups[:min(len(groups), snapshot.TidySteps/block.ExtentsPerGroup)] {
			failure := step(func() error {
				return i.handle.Operation("free extents of volume "+i.handle.Name, func() error { return i.content.ReclaimExtentGroups([]block.GroupIndex{group}) })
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
	for id, list := range d.histories.Layers() {
		if h := d.place(id); h.Cloning.Load() == 0 && (!h.Exists.Load() || len(list) > 1 || d.findDataFile(id) == nil) {
			ids = append(ids, id)
		}
	}
	for _, h := range d.histories.All() {
		if errors.Is(h.Open(), block.ErrCorrupt) {
			ids = append(ids, h.ID.Source)
		}
	}
	return ids
}

// releaseSuperseded deletes the layers of earlier attempts, once a snapshot's image names another.
func (d *Disk) releaseSuperseded() (err error) {
	found := d.histories.Layers()
	maps.DeleteFunc(found, func(id block.VolumeID, list []snapshot.PlacedLayer) bool { return len(list) < 2 })
	for _, id := range slices.SortedFunc(maps.Keys(found), volume.CompareVolumes) {
		err = errors.Join(err, snapshot.DeleteLayers(d.unusedLayers(id, found[id], noProof)))
	}
	return err
}

// purgeLayers is the part of Purge that concerns chains.
func (d *Disk) purgeLayers(id block.VolumeID) error {
	err := snapshot.DeleteLayers(d.unusedLayers(id, d.histories.Layers()[id], purgeProof))
	for _, h := range d.histories.Of(id) {
		if h.Open() == nil {
			err = errors.Join(err, h.RemoveIfUnused())
		}
	}
	return err
}

// proof is what the disk's owner knows about a snapshot.
type proof uint8

const (
	noProof    proof = iota
	purgeProof       // it is deleted, or its replicas are in sync
	notReplica       // it has no replica on this disk
)

// unusedLayers returns those of a snapshot's layers that may be deleted; SNAPSHOTS.md has the
// table.
func (d *Disk) unusedLayers(id block.VolumeID, list []snapshot.PlacedLayer, p proof) []snapshot.PlacedLayer {
	if len(list) == 0 {
		return nil
	}
	h := d.place(id)
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.Cloning.Load() > 0 || !h.Exists.Load() && p == noProof {
		return nil
	}
	if !h.Exists.Load() {
		return list
	}
	img, err := h.open()
	if err != nil {
		return nil
	}
	if p != notReplica && !img.hasExtents() { // a seal creates such an image if the directory has vanished
		if replaced, _ := d.device.Quarantined(id.String()); len(replaced) == 0 {
			return nil
		}
	}
	return slices.DeleteFunc(list, func(l snapshot.PlacedLayer) bool {
		used := img.content.LayerIn(l.History)
		return used != nil && used.Layer == l.Layer
	})
}

// PurgeAttempts deletes the layers that unfinished attempts to take a snapshot have left. The
// caller must have proof that the disk holds no replica of that snapshot. It has no effect if
// the snapshot has a quarantined image.
func (d *Disk) PurgeAttempts(id block.VolumeID) error {
	if err := d.device.Enter(); err != nil {
		return err
	}
	defer d.device.Leave()
	if replaced, err := d.device.Quarantined(id.String()); err != nil || len(replaced) > 0 {
		return err
	}
	return snapshot.DeleteLayers(d.unusedLayers(id, d.histories.Layers()[id], notReplica))
}
