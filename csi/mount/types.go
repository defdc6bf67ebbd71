package mount

import (
	"fmt"

	"github.com/gabion-storage/gabion/internal/block"
)

// FS is a file system that volumes are formatted with.
type FS string

// The supported file systems.
const (
	Ext4 FS = "ext4"
	XFS  FS = "xfs"
)

// Number is a device number as the kernel prints it.
type Number struct{ Major, Minor uint32 }

func (n Number) String() string { return fmt.Sprintf("%d:%d", n.Major, n.Minor) }

// Block describes a block device as the kernel reports it.
type Block struct {
	Number   Number
	Size     int64 // bytes
	ReadOnly bool
}

// Content describes the signatures found on a device.
type Content struct {
	// Type is blkid's name for the content (ext4, crypto_LUKS, LVM2_member, …), a partition table
	// such as "partition table gpt", or "several signatures" if they conflict. It is empty if there
	// is no signature, which does not prove that the device is blank.
	Type string
}

// FileSystem describes a file system to mount.
type FileSystem struct {
	Device  string // path of its node
	Type    FS
	Options Options
	// The device is read-only too, so a journal is replayed on a replay layer.
	ReadOnly bool
	Volume   block.VolumeID // identifies that layer
}

// Format describes a file system to create.
type Format struct {
	Device string
	Type   FS
	Blank  bool // no extent was ever allocated, so the volume reads as zeros
}

// Usage is how full a file system is, in bytes and inodes.
type Usage struct {
	Total, Used, Available          int64
	Inodes, InodesUsed, InodesAvail int64 // all 0 if inodes are allocated on demand
	Errors                          int64 // ext4 errors since the last fsck
}
