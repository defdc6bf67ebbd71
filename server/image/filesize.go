package image

import (
	"errors"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/vfs"
)

// MaxFileSize is the size in bytes of the largest image file that the disk can hold, at most
// block.MaxVolumeSize. It is 0 if the size could not be measured, as on a full disk.
func (d *Disk) MaxFileSize() int64 { return d.maxFile }

// maxFileSize finds by bisection the largest volume size that f can be truncated to, or 0 on an
// error. The limit depends on the file system's type, block size and features, and on
// RLIMIT_FSIZE; no system call reports it.
func maxFileSize(f vfs.File) int64 {
	fits, tooLarge := int64(0), int64(block.MaxVolumeSize/block.SizeQuantum+1) // in quanta
	for try := tooLarge - 1; try > fits; try = (fits + tooLarge) / 2 {
		switch err := f.Truncate(try * block.SizeQuantum); {
		case err == nil:
			fits = try
		case errors.Is(err, block.ErrTooLarge):
			tooLarge = try
		default:
			return 0
		}
	}
	return fits * block.SizeQuantum
}
