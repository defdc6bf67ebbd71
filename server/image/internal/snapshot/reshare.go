package snapshot

import (
	"errors"
	"math"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/image/internal/datafile"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/volume"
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
	entry *volume.Entry
}

// recoverMerges runs once for a chain that was found on the disk.
func (h *History) recoverMerges() {
	if !h.unrecovered {
		return
	}
	h.unrecovered = false
	if heirs := h.Chain.TrimHeirs(); h.Disk.Reflink && h.Disk.Upgrading.Load() {
		h.resharing = resharing{refused: heirs, free: math.MinInt64}
	}
}

// mayReshare reports whether the chain may have resharing left.
func (h *History) mayReshare() bool {
	if h.unrecovered {
		return !device.NeverOpens(h.Open())
	}
	return len(h.resharing.pending)+len(h.resharing.refused) > 0
}

// reshareSome continues the resharing. It repeats the layers with refusals as long as the free
// space grows, and on a full disk waits for that.
func (h *History) reshareSome(step Stepper) (more bool, err error) {
	r, waiting := &h.resharing, false
	return step.while(func() bool { return !waiting && h.mayReshare() }, func() error {
		if h.recoverMerges(); len(r.pending) > 0 {
			return h.reshareStep()
		}
		now, err := h.Disk.Space.Refresh()
		switch {
		case err != nil:
			return err
		case now.Available > r.free:
			*r = resharing{pending: r.refused, free: now.Available}
		case now.Available > h.Disk.Space.Reserve:
			*r = resharing{}
		default:
			waiting = true
		}
		return nil
	})
}

// reshareStep samples the first pending layer, and then compares it with one image after the other.
// It skips the rest of an image after an error, which must not hold up the merge.
func (h *History) reshareStep() (err error) {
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
		h.Disk.NoteReadError(err)
	}
	return err
}

// otherImages lists the disk's images and retired bases, without the chain's own base.
func (h *History) otherImages() (list []sharer) {
	for _, id := range h.Images.ListImages() {
		if id != h.ID.Source || h.Retired.Exists.Load() {
			list = append(list, sharer{id.String(), h.Images.EntryFor(id)})
		}
	}
	for _, other := range h.histories.All() {
		if other != h && other.Retired.Exists.Load() {
			list = append(list, sharer{other.Retired.Dir, other.Retired})
		}
	}
	return list
}

// reshareWith takes one step with an image, and returns the offset of the next.
func (h *History) reshareWith(s sharer) (next int64, err error) {
	d, r := h.Disk, &h.resharing
	f, err := d.OpenFile(s.dir, datafile.FileName, d.Uncached|vfs.ReadOnly)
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
		d.Log.Info("freeing the blocks of a snapshot that a clone has too", "disk_id", d.Name, "volume_id", r.pass.Layer.Volume.String(), "image", s.dir)
	}
	defer s.entry.Reflinks.Add(1)
	return r.pass.Share(f, r.off)
}

// mayBePreallocated reads an image's policy without opening the image.
func mayBePreallocated(d *device.Device, image string) bool {
	desc, err := d.FromDir(image, volume.ReadDescription)
	return err != nil || desc.Preallocated()
}
