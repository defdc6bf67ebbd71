package node

import (
	"context"

	"github.com/gabion-storage/gabion/csi/mount"
	"github.com/gabion-storage/gabion/internal/block"
)

// Attacher attaches volumes to this host as block devices. It identifies a device by the kernel's
// backend identifier, never by a remembered number. Errors wrap a sentinel of block. It is safe for
// concurrent use. A call returns when its context ends at the latest, and may have taken effect
// even then.
type Attacher interface {
	// Attach returns the volume's device, creating it if needed. An existing device of the same
	// attachment keeps its session. ErrPrecondition: a device of an earlier attachment or the other
	// access mode must be detached first. ErrNotFound: the volume is not attached to this node.
	Attach(ctx context.Context, volume block.VolumeID, readOnly bool) (Device, error)
	// Find returns the volume's device. ErrNotFound: the kernel has none. Cheap,
	// and answers whatever state the device is in.
	Find(ctx context.Context, volume block.VolumeID) (Device, error)
	// Detach removes the volume's device. It returns nil once the kernel has no such device, or if
	// the device has failed permanently and is not mounted here. ErrInUse: the device is mounted or
	// held open, and remains.
	Detach(ctx context.Context, volume block.VolumeID) error
	// Fail permanently fails the volume's device, even if it is in use. All requests fail and
	// unflushed data is lost. ErrInUse: the device has failed, and disappears once it is no longer
	// mounted or held open.
	Fail(ctx context.Context, volume block.VolumeID, reason string) error
	// Resize grows the device to the size that the server reports, which must be at least size
	// bytes (0: any). It never shrinks a device. ErrPrecondition: the volume is smaller than size.
	// ErrUnavailable: retry later.
	Resize(ctx context.Context, volume block.VolumeID, size int64) (Device, error)
}

// Unlocker is an Attacher of encrypted volumes too.
type Unlocker interface {
	Attacher
	// Unlock returns the decrypted device over an attached one. From then on, the other methods
	// report, grow and remove that device in place of the attached one. Unlock encrypts a blank
	// volume and leaves it FormatStarted. secret is the request's CSI secret, and may be empty.
	//
	// With a kmsKeyID, the volume has a random key that this transit key wraps, and secret says how to
	// reach the key service. ErrPermission: the passphrase is wrong, and the volume is unchanged.
	Unlock(ctx context.Context, attached Device, secret map[string]string, kmsKeyID string) (Device, error)
}

// Device is the current kernel state of a volume's block device.
type Device struct {
	Volume     block.VolumeID     // from the kernel's backend identifier
	Attachment block.AttachmentID // from the kernel's backend identifier
	Path       string             // of its node, such as /dev/nbd3
	Number     mount.Number
	Size       int64 // bytes
	ReadOnly   bool
	Condition  Condition
}

// State is the health of a device.
type State uint8

// The states of a device.
const (
	Healthy State = iota
	Waiting       // no server answers; requests wait and resume automatically
	Failed        // permanent: all requests fail until the volume is unstaged
)

// Condition describes a device's problem. The zero value means healthy.
type Condition struct {
	State   State
	Lost    bool   // with Failed: unflushed data was lost
	Reason  string // CamelCase
	Message string // a sentence
}

// Volumes is the node's interface to the metadata of its attached volumes. Errors wrap a sentinel
// of block. It is safe for concurrent use.
type Volumes interface {
	// Describe is linearizable. ErrNotFound: the volume is not attached to this node.
	Describe(ctx context.Context, volume block.VolumeID) (Volume, error)
	// SetFormat durably records the progress of formatting, on behalf of a current attachment.
	// Setting FormatStarted requires that the volume is already FormatStarted, or FormatNone with
	// no allocated extent, and that no other writer can use the attachment. Otherwise it returns
	// ErrPrecondition.
	SetFormat(ctx context.Context, volume block.VolumeID, attachment block.AttachmentID, f FormatState) error
}

// FormatState is the recorded progress of creating a volume's file system.
type FormatState uint8

// The format states. A volume only moves forward through them.
const (
	FormatNone    FormatState = iota // nothing recorded
	FormatStarted                    // mkfs started on an unallocated volume; its result is unused
	FormatDone                       // holds a file system or user data: never format it
)

// Volume is an attached volume.
type Volume struct {
	Attachment block.AttachmentID
	Size       int64 // bytes served
	ReadOnly   bool  // of the attachment
	Format     FormatState
	Allocated  bool // an extent is allocated, so the volume may hold data
	Encrypted  bool // it must be unlocked; Size includes its header
}

// Mounter is the host: *mount.Linux, or a fake. Errors wrap a sentinel of block.
// Safe for concurrent use, as far as different devices and paths are concerned.
// Calls without a context return when they are done.
type Mounter interface {
	// Table is the mount table of the plugin's own mount namespace.
	Table() (mount.Table, error)
	// Resolve returns path as it appears in the mount table, resolving symbolic links in all but
	// the last component. It returns ErrNotFound if the parent does not exist.
	Resolve(path string) (string, error)
	// Inspect examines a device node. It returns ErrNotFound or ErrPrecondition if the path is not
	// one.
	Inspect(device string) (mount.Block, error)

	// Hold keeps a device open until release, so that its number cannot be reused even if it is
	// disconnected. The open is not exclusive. ErrUnavailable: the device cannot be opened.
	Hold(device string) (release func(), err error)
	// Probe identifies a device's content. It returns ErrIO if the device is unreadable, and
	// ErrInUse if a program or mount has claimed it.
	Probe(device string) (mount.Content, error)
	// Format makes a file system, durable on return.
	Format(f mount.Format) error
	// Check applies safe repairs to an unmounted file system. ErrCorrupt: manual repair is needed.
	Check(device string, t mount.FS) error
	// Grow makes a mounted file system as large as its device, if it is not.
	Grow(device, point string, t mount.FS) error
	// Writable tests whether a mounted file system accepts writes. It returns ErrReadOnly or ErrIO
	// if not.
	Writable(point string) error
	// Usage returns the usage of a mounted file system. mount.ErrShutDown: it stopped after an
	// error.
	Usage(point string) (mount.Usage, error)

	// Try mounts and unmounts a file system without making it visible at any path.
	Try(f mount.FileSystem) error
	// Mount mounts a file system at a directory. It replays the journal of a read-only device on a
	// temporary layer, which claims the device and can outlive an interrupted Mount.
	Mount(f mount.FileSystem, point string) error
	// BindFS bind-mounts the file system at source on the directory target. ErrPrecondition: source
	// is not on device n.
	BindFS(source, target string, n mount.Number, readOnly bool) error
	// BindNode bind-mounts a device node on the file target. ErrPrecondition: it is not device n.
	BindNode(source, target string, n mount.Number, readOnly bool) error
	// BindView creates a view, a read-only block device over the volume's writable device n, and binds
	// it at the file target. The mount table reports it as a read-only mount of n's node. An error may
	// leave an unbound view.
	BindView(volume block.VolumeID, n mount.Number, target string) error
	// GrowViews makes the volume's views as large as its device.
	GrowViews(volume block.VolumeID) error
	// ReleaseViews removes the volume's unbound views. ErrInUse: a process still has one open, and
	// it disappears when the process closes it.
	ReleaseViews(volume block.VolumeID) error
	// ReleaseLayers removes the volume's replay layers that are not mounted. ErrInUse: one is still
	// open, and disappears at the last close.
	ReleaseLayers(volume block.VolumeID) error
	// Unmount removes the topmost mount at point, if any. It returns ErrInUse if the mount is busy.
	Unmount(point string) error

	// MakeDir and MakeFile create a mount point; made is false if it existed. ErrPrecondition: the
	// path holds another kind of file.
	MakeDir(path string) (made bool, err error)
	MakeFile(path string) (made bool, err error)
	// Remove removes a mount point, if it exists and is empty.
	Remove(path string) error
}
