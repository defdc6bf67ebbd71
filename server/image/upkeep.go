package image

import (
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/datafile"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/plain"
	"github.com/gabion-storage/gabion/server/image/internal/upkeep"
	"github.com/gabion-storage/gabion/server/internal/usage"
	"github.com/gabion-storage/gabion/server/vfs"
)

// Preallocation is the progress of a preallocated image.
type Preallocation = upkeep.Progress

// Preallocation returns an image's progress, as far as Preallocate has measured it.
func (d *Disk) Preallocation(id block.VolumeID) Preallocation { return d.place(id).backlog.Progress() }

// Preallocate takes one short step towards giving a volume's image all its blocks, and reports
// whether it found work. The description replaces an older one that lacks the policy. placed lists
// the volume's extent groups on this disk in order, and is called once for each desc.Version. Work
// that needs space waits until the disk has some, and takeSpace is set. The disk's owner makes one
// call at a time.
func (d *Disk) Preallocate(desc Description, takeSpace bool, placed func() []block.GroupIndex) (worked bool, err error) {
	h := d.place(desc.ID)
	request := upkeep.PreallocationRequest{
		Version: desc.Version, Size: desc.Size, TakeSpace: takeSpace, Placed: placed, UnshareBelow: d.unshareBelow,
	}
	step, due := h.backlog.Plan(d.device, &h.Entry, request)
	if !due {
		return false, nil
	}
	i, err := d.Image(desc.ID)
	if err != nil {
		return false, err
	}
	err = i.handle.Operation("preallocate volume "+i.handle.Name, func() error {
		if old, _ := i.Description(); !i.handle.Preallocated.Load() && desc.Version > old.Version {
			if err := i.handle.Describe(desc); err != nil {
				return err
			}
		}
		return i.content.Maintain(func(p *plain.Image) (err error) {
			worked, err = step.Run(p)
			return err
		})
	})
	return worked && err == nil, err
}

// Defragment runs one round: it makes the fragmented and unshared parts of the images contiguous.
// It calls rest, with no lock held and no file open, after each short part of the work, and stops
// if that returns false. The disk's owner makes one call at a time. Failures are logged.
func (d *Disk) Defragment(rest func() bool) {
	if !d.device.Reflink || d.where.Type != "xfs" {
		return
	}
	for _, id := range d.Images() {
		withImage := func(what string, task func(*plain.Image) error) error {
			i, err := d.Image(id)
			if err != nil {
				return err
			}
			return i.handle.Operation(what, func() error { return i.content.Maintain(task) })
		}
		if !d.place(id).scanned.Defragment(d.device, id, withImage, rest) {
			return
		}
	}
}

// ChainUsage describes the files of logged snapshots to the disk's meter. It omits the chains that
// are inaccessible or that no image uses. Its result opens an Image only to size the snapshots of a
// preallocated one.
func (d *Disk) ChainUsage() []usage.Chain {
	if d.device.Enter() != nil {
		return nil
	}
	defer d.device.Leave()
	return upkeep.DescribeChains(d.histories, d.blankIn)
}

// blankIn returns the blank parts of a range of a volume, as far as its image can be opened.
func (d *Disk) blankIn(id block.VolumeID, r grid.Range) (blank grid.Ranges) {
	if i, err := d.Image(id); err == nil {
		_ = i.handle.Operation("measure", func() error {
			return i.content.Maintain(func(p *plain.Image) error {
				blank = p.BlankIn(r.Clip(grid.Range{End: p.Size()}))
				return nil
			})
		})
	}
	return blank
}

// StatImage describes the data file of a volume's image. Like ImageExtents, it neither opens the
// Image nor keeps it from being closed as idle. ErrNotFound includes a logged snapshot, which has
// no data file; see ChainUsage.
func (d *Disk) StatImage(id block.VolumeID) (vfs.Info, error) {
	return d.device.Inspect(id.String(), datafile.Stat)
}

// ImageWritten returns the bytes written to a volume's image since the disk was opened.
func (d *Disk) ImageWritten(id block.VolumeID) int64 { return d.place(id).Written.Load() }

// ImageExtents reads the extent map of an image's data file; see vfs.BlockMap. It holds no lock
// meanwhile, because the file system may first load the whole map.
func (d *Disk) ImageExtents(id block.VolumeID, dst []vfs.Extent, off int64) (n int, err error) {
	f, err := datafile.OpenForInspection(d.device, id.String())
	if err != nil {
		return 0, err
	}
	defer f.Close()
	return f.Extents(dst, off)
}

// OpenScratch returns an empty file on the disk that has no name. The caller must close it.
func (d *Disk) OpenScratch() (vfs.File, error) { return d.device.OpenScratch() }
