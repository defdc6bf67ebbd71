package node

import (
	"cmp"
	"fmt"

	"github.com/gabion-storage/gabion/csi/mount"
	"github.com/gabion-storage/gabion/internal/block"
)

// defaultFS is the file system for a blank volume if the request names none.
const defaultFS = mount.Ext4

// plan lists the steps that prepare a device for mounting.
type plan struct {
	fs     mount.FS
	format bool // run mkfs
	blank  bool // with format: no extent was ever allocated
	resume bool // with format: an earlier mkfs may have completed; keep its result if it mounts
}

// decide is the only function that permits formatting. Permission comes from the metadata; the
// device's content can only veto it. asked may be "".
func decide(v Volume, found string, asked mount.FS, readOnly bool) (plan, error) {
	fs := cmp.Or(asked, defaultFS)
	isFS := found == string(mount.Ext4) || found == string(mount.XFS)
	never := v.Format == FormatNone && !v.Allocated // the volume was never written
	// Unwritten blocks of an encrypted volume read as noise, which can resemble a signature.
	noise := v.Encrypted && v.Format == FormatStarted
	switch {
	case found != "" && !isFS && !noise:
		return plan{}, fmt.Errorf("%w: it holds %s, which is neither ext4 nor XFS and is never overwritten: use the volume as raw block, or another volume",
			block.ErrPrecondition, found)
	case isFS && never:
		return plan{}, fmt.Errorf("%w: it holds %s, but the metadata service reports that nothing was ever written to the volume: "+
			"this is not the volume's device",
			block.ErrCorrupt, found)
	case readOnly && (never || v.Format == FormatStarted):
		return plan{}, fmt.Errorf("%w: it has no file system yet and is attached read-only: publish it for writing first", block.ErrPrecondition)
	case v.Format == FormatStarted:
		return plan{fs: fs, format: true, resume: found == string(fs)}, nil
	case never:
		return plan{fs: fs, format: true, blank: true}, nil
	case isFS && asked != "" && found != string(asked):
		return plan{}, fmt.Errorf("%w: it holds %s, but %s was requested: request %s, or leave the type empty", block.ErrPrecondition, found, asked, found)
	case isFS:
		return plan{fs: mount.FS(found)}, nil
	case v.Format == FormatDone:
		return plan{}, fmt.Errorf("%w: it was formatted or may have been written to outside CSI, but has no file system signature:"+
			" nothing was changed; attach the volume elsewhere and repair it (e2fsck -b, xfs_repair), or "+
			"format it there if its data is not needed",
			block.ErrCorrupt)
	}
	return plan{}, fmt.Errorf("%w: it holds data but no recognised file system, and is never overwritten: use the volume as raw block, or another volume",
		block.ErrPrecondition)
}
