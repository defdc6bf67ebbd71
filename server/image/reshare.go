package image

import (
	"errors"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/vfs"
)

// resharing is the progress of undoing a merge's copies of shared blocks; see SNAPSHOTS.md.
type resharing struct {
	deleted, heir *chain.Layer
	sample        *chain.Sample // of the deleted layer
	candidates    []sharer      // the images that may share it
	off           int64         // in the deleted layer until there is a sample, and then in the heir
}

// sharer is an image, which may be closed.
type sharer struct {
	dir    string
	holder *holder
}

// reshareSome continues the resharing. Only a lack of space is worth another attempt: a lasting
// error must not hold up the merge.
func (h *history) reshareSome(step stepper) (more bool, err error) {
	return step.while(func() bool { return h.resharing != nil }, func() error {
		done, err := h.reshareStep(h.resharing)
		if errors.Is(err, block.ErrNoSpace) {
			return err
		}
		if errors.Is(err, block.ErrIO) {
			h.disk.noteReadError(err)
		}
		if done || err != nil {
			h.resharing = nil
		}
		return err
	})
}

func (h *history) reshareStep(r *resharing) (done bool, err error) {
	if r.deleted == nil {
		r.deleted, r.heir = h.chain.UnfinishedMerge()
		return r.deleted == nil || !h.disk.reflink, nil
	}
	if r.sample == nil {
		return h.sampleStep(r)
	}
	if len(r.candidates) == 0 {
		return true, nil
	}
	next, err := h.reshareWith(r, r.candidates[0])
	if err != nil {
		return false, err
	}
	if r.off = next; next == block.MaxVolumeSize {
		r.candidates, r.off = r.candidates[1:], 0
	}
	return false, nil
}

func (h *history) sampleStep(r *resharing) (done bool, err error) {
	sample, next, err := r.deleted.Sample(r.off)
	if err != nil {
		return false, err
	}
	if r.off = next; sample != nil {
		r.sample, r.candidates, r.off = sample, h.otherImages(), 0
	}
	return r.off == block.MaxVolumeSize, nil
}

// otherImages lists the disk's images and retired bases, without the chain's own base.
func (h *history) otherImages() (list []sharer) {
	for _, id := range h.disk.Images() {
		if id != h.id.source || h.retired.exists.Load() {
			list = append(list, sharer{id.String(), h.disk.place(id)})
		}
	}
	for _, other := range h.disk.histories.all() {
		if other != h && other.retired.exists.Load() {
			list = append(list, sharer{other.retired.dir, other.retired})
		}
	}
	return list
}

// reshareWith takes one step with an image, and returns the offset of the next.
func (h *history) reshareWith(r *resharing, s sharer) (next int64, err error) {
	d := h.disk
	f, err := d.openFile(s.dir, imageFile, d.uncached|vfs.ReadOnly)
	if errors.Is(err, block.ErrNotFound) { // it is logged, or was deleted
		return block.MaxVolumeSize, nil
	}
	if err != nil {
		return 0, err
	}
	defer f.Close()
	if r.off == 0 {
		if shares, err := r.sample.SharedWith(f); !shares || err != nil {
			return block.MaxVolumeSize, err
		}
		d.log.Info("freeing the blocks of a snapshot that a clone has too", "disk_id", d.name, "volume_id", r.heir.Volume.String(), "image", s.dir)
	}
	defer s.holder.reflinks.Add(1)
	return r.heir.Reshare(f, r.off)
}
