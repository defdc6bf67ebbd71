package image

import (
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/datafile"
	"github.com/gabion-storage/gabion/server/vfs"
)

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
