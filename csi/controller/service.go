package controller

import (
	"context"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
)

// VolumeService is the controller's interface to the metadata service. Errors wrap a sentinel of
// package block and have a complete message. Implementations are safe for concurrent use, and every
// call returns when its context ends.
type VolumeService interface {
	// CreateVolume is idempotent by name. It returns ErrExists, naming the differences, if a volume
	// with that name has another size, policy or source, or is in none of the racks. After
	// ErrNoSpace the request may succeed later or in other racks; after ErrTooLarge, ErrInvalid or
	// ErrPrecondition it must change. A snapshot or clone is returned once it is ready. A repeated
	// call waits for the same volume, even if the source has been deleted.
	CreateVolume(ctx context.Context, w Wish) (Volume, error)
	// VolumeByName and VolumeByID return ErrNotFound if the volume does not exist.
	VolumeByName(ctx context.Context, name string) (Volume, error)
	VolumeByID(ctx context.Context, id block.VolumeID) (Volume, error)
	// ListVolumes returns one page, or ErrStale if this service did not issue the token.
	ListVolumes(ctx context.Context, q Query) (Page, error)
	// ResizeVolume returns when the new size is served, or would be by the next open.
	ResizeVolume(ctx context.Context, id block.VolumeID, size int64) (Volume, error)
	// DeleteVolume succeeds if the volume does not exist. ErrInUse names the attached nodes or the
	// pending clones.
	DeleteVolume(ctx context.Context, id block.VolumeID) error

	// Attach is idempotent by volume and node. It returns ErrExists if the node is attached in
	// another mode, ErrInUse if another node's terms conflict, naming it, and ErrNoSpace if the node
	// or the volume is at its limit. Of conflicting concurrent calls, exactly one succeeds.
	Attach(ctx context.Context, id block.VolumeID, node string, t Terms) (block.AttachmentID, error)
	// Detach returns once no I/O from the node can reach the volume. An empty node means all nodes.
	// It succeeds if there is no such attachment.
	Detach(ctx context.Context, id block.VolumeID, node string) error
	// Consumer returns ErrNotFound if no node has registered under the name.
	Consumer(ctx context.Context, name string) error

	// Capacity returns the space left for volumes with the policy, in a rack or, if rack is empty,
	// in the cluster.
	Capacity(ctx context.Context, p Policy, rack string) (Capacity, error)
}

// CloneMover is a VolumeService whose clones converge to the policy and rack that a new volume
// would get, and inherit only Size, BlockSize and FSType. It refuses a placement that it cannot
// provide. For other services, the controller refuses any placement but the source's.
type CloneMover interface {
	VolumeService
	// MovesClones only marks the implementation.
	MovesClones()
}

// Sharer publishes a volume's file system to nodes that mount it with NFS.
type Sharer interface {
	// Share is like VolumeService.Attach, and Detach ends it too.
	Share(ctx context.Context, id block.VolumeID, node string, readOnly bool) (block.AttachmentID, error)
}

// Wish is a request to create a volume.
type Wish struct {
	Name   string
	Size   int64 // bytes
	Policy Policy
	// Racks lists the racks to reach the volume from, in order of preference; empty means any.
	Racks []string
	// Source is the volume or snapshot to clone, or zero. A clone inherits Size and the fields of
	// Policy that are unset, but see CloneMover.
	Source   block.VolumeID
	Snapshot bool  // read-only; requires Source, and takes no Size or Policy
	Claim    Claim // informational
	// Restore is the backup to fill the volume from. It excludes Source, and needs a Restorer.
	Restore Backup
}

// Claim names a Kubernetes PersistentVolumeClaim. It is zero if the request names none.
type Claim struct{ Namespace, Name string }

// Volume describes an existing volume or snapshot.
type Volume struct {
	ID      block.VolumeID
	Name    string
	Size    int64    // last requested size in bytes; a resize may be in progress
	Policy  Policy   // last requested; the volume may still be converging to it
	Rack    string   // with AccessRack, the only rack that can use the volume
	Nodes   []string // attached nodes
	Trouble []Trouble

	Snapshot bool
	Source   Source // zero if the volume was created empty
	Restore  Restore
}

// Source describes the origin of a snapshot or clone.
type Source struct {
	Volume  block.VolumeID // a volume or snapshot, possibly deleted
	TakenAt time.Time      // point in time of the content; final once Pending is false
	Pending bool           // not ready for use yet
	Group   string         // the id of the group snapshot that it is a member of, if any
}

// Query selects volumes.
type Query struct {
	Limit     int            // page size; 0 selects the default
	Token     string         // Next from the previous page; empty for the first page
	Snapshots bool           // list snapshots instead of volumes
	Source    block.VolumeID // if set, list only the snapshots or clones of this volume
}

// Trouble is a current problem of a volume.
type Trouble struct {
	Severe  bool   // the volume is unavailable, not just degraded
	Reason  string // CamelCase
	Message string // problem and remedy
}

// Page is part of a list; Next is "" for the last.
type Page struct {
	Volumes []Volume
	Next    string
}

// Terms are the conditions of an attachment.
type Terms struct {
	ReadOnly bool
	Alone    bool // exclusive, even against other readers
	// Shared admits other nodes whose terms are shared too, even if some of them write.
	Shared     bool
	SoleWriter bool // with Shared: the other nodes may only read
}

// Capacity is measured in bytes of volume size, before replication.
type Capacity struct {
	Available int64
	Largest   int64 // size of the largest volume that can be created now
}
