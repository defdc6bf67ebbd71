package image

import (
	"errors"
	"math"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/vfs"
)

// resharing is the progress of undoing a merge's copies of shared blocks; see SNAPSHOTS.md.
type resharing struct {
	pending, refused []*chain.Layer // of this round
	free             int64          // the disk's when the round began

	pass       *chain.Resharing // over the first pending layer, or nil
	sampled    bool
	candidates []sharer
	off        int64
}

// sharer is an image, which may be closed.
type sharer struct {
	dir   string
	entry *volumeEntry
}

// recoverMerges runs once for a chain that was found on the disk.
func (h *history) recoverMerges() {
	if !h.unrecovered {
		return
	}
	h.unrecovered = false
	if heirs := h.chain.TrimHeirs(); h.disk.reflink && h.disk.upgrading.Load() {
		h.resharing = resharing{refused: heirs, free: math.MinInt64}
	}
}

// mayReshare reports whether the chain may have resharing left.
func (h *history) mayReshare() bool {
	if h.unrecovered {
		return !neverOpens(h.open())
	}
	return len(h.resharing.pending)+len(h.resharing.refused) > 0
}

// reshareSome continues the resharing. It repeats the layers with refusals as long as the free
// space grows, and on a full disk waits for that.
func (h *history) reshareSome(step stepper) (more bool, err error) {
	r, waiting := &h.resharing, false
	return step.while(func() bool { return !waiting && h.mayReshare() }, func() error {
		if h.recoverMerges(); len(r.pending) > 0 {
			return h.reshareStep()
		}
		now, err := h.disk.space.refresh()
		switch {
		case err != nil:
			return err
		case now.Available > r.free:
			*r = resharing{pending: r.refused, free: now.Available}
		case now.Available > h.disk.space.reserve:
			*r = resharing{}
		default:
			waiting = true
		}
		return nil
	})
}

// reshareStep samples the first pending layer, and then compares it with one image after the other.
// It skips the rest of an image after an error, which must not hold up the merge.
func (h *history) reshareStep() (err error) {
	r := &h.resharing
	switch {
	case r.pass == nil:
		r.pass, r.sampled, r.candidates, r.off = r.pending[0].Resharing(), false, h.otherImages(), 0
	case !r.sampled:
		if r.off, err = r.pass.Sample(r.off); err != nil || r.off == block.MaxVolumeSize {
			r.sampled, r.off = true, 0
		}
	case len(r.candidates) > 0:
		if r.off, err = h.reshareWith(r.candidates[0]); err != nil || r.off == block.MaxVolumeSize {
			r.candidates, r.off = r.candidates[1:], 0
		}
	default:
		if r.pass.Refused {
			r.refused = append(r.refused, r.pending[0])
		}
		r.pending, r.pass = r.pending[1:], nil
	}
	if errors.Is(err, block.ErrIO) {
		h.disk.noteReadError(err)
	}
	return err
}

// otherImages lists the disk's images and retired bases, without the chain's own base.
func (h *history) otherImages() (list []sharer) {
	for _, id := range h.images.listImages() {
		if id != h.id.source || h.retired.exists.Load() {
			list = append(list, sharer{id.String(), h.images.entryFor(id)})
		}
	}
	for _, other := range h.histories.all() {
		if other != h && other.retired.exists.Load() {
			list = append(list, sharer{other.retired.dir, other.retired})
		}
	}
	return list
}

// reshareWith takes one step with an image, and returns the offset of the next.
func (h *history) reshareWith(s sharer) (next int64, err error) {
	d, r := h.disk, &h.resharing
	f, err := d.openFile(s.dir, imageFile, d.uncached|vfs.ReadOnly)
	if errors.Is(err, block.ErrNotFound) { // it is logged, or was deleted
		return block.MaxVolumeSize, nil
	}
	if err != nil {
		return 0, err
	}
	defer f.Close()
	if r.off == 0 {
		if matches, err := r.pass.Matches(f); !matches || mayBePreallocated(d, s.dir) {
			return block.MaxVolumeSize, err
		}
		d.log.Info("freeing the blocks of a snapshot that a clone has too", "disk_id", d.name, "volume_id", r.pass.Layer.Volume.String(), "image", s.dir)
	}
	defer s.entry.reflinks.Add(1)
	return r.pass.Share(f, r.off)
}

// mayBePreallocated reads an image's policy without opening the image.
func mayBePreallocated(d *device, image string) bool {
	var desc description
	err := d.inDir(image, func(dir vfs.Dir) (err error) {
		desc, err = readDescription(dir)
		return err
	})
	return err != nil || desc.preallocated()
}
