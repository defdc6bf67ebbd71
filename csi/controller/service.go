package controller

import (
	"context"
	"time"

	"github.com/gabion-storage/gabion/server/block"
)

// VolumeService is what the controller asks of the metadata service. Errors
// wrap a sentinel of block; their text is a full sentence. Safe for concurrent
// use; every call ends with its context at the latest.
type VolumeService interface {
	// CreateVolume is idempotent by name: ErrExists, naming what differs, if a volume of
	// that name has another size, policy or source, or lies in none of the racks. ErrNoSpace:
	// not now, perhaps in other racks. ErrTooLarge, ErrInvalid, ErrPrecondition: never like this.
	// One with a source is returned when it can be used; a repeated call waits for the same one,
	// and finds it also when the source is gone since.
	CreateVolume(ctx context.Context, w Wish) (Volume, error)
	// VolumeByName and VolumeByID: ErrNotFound.
	VolumeByName(ctx context.Context, name string) (Volume, error)
	VolumeByID(ctx context.Context, id block.VolumeID) (Volume, error)
	// ListVolumes returns one page. ErrStale: the token is none of this service's.
	ListVolumes(ctx context.Context, q Query) (Page, error)
	// ResizeVolume returns when the new size is served, or would be by the next open.
	ResizeVolume(ctx context.Context, id block.VolumeID, size int64) (Volume, error)
	// DeleteVolume: an absent volume is deleted. ErrInUse names who has it, or what is being made of it.
	DeleteVolume(ctx context.Context, id block.VolumeID) error

	// Attach is idempotent by (volume, node). ErrExists: this node has it in the other
	// mode; ErrInUse names the node that has it; ErrNoSpace: the node takes no more.
	// Of calls that contradict each other one succeeds, however close they come.
	Attach(ctx context.Context, id block.VolumeID, node string, t Terms) (block.AttachmentID, error)
	// Detach returns when nothing of the node can reach the volume any more. node ""
	// means all of them. What is not there is detached.
	Detach(ctx context.Context, id block.VolumeID, node string) error
	// Consumer: ErrNotFound if no node of that name ever made itself known.
	Consumer(ctx context.Context, name string) error

	// Capacity is what volumes of the policy can still take, in a rack or, with "", in the cell.
	Capacity(ctx context.Context, p Policy, rack string) (Capacity, error)
}

// Wish is a volume to be made.
type Wish struct {
	Name   string
	Size   int64 // bytes
	Policy Policy
	// Racks the volume must be reachable from, the preferred first; none: no wish.
	Racks []string
	// Source is the volume, or snapshot, whose content it gets; zero: none. What Size and Policy leave open is the source's.
	Source   block.VolumeID
	Snapshot bool // nobody is to write to it; of a source, and without size and policy
}

// Volume is one as it is.
type Volume struct {
	ID      block.VolumeID
	Name    string
	Size    int64 // bytes that were asked for last: served, or on the way to be
	Policy  Policy
	Rack    string   // with AccessRack: the only one it is reachable from
	Nodes   []string // it is attached to
	Trouble []Trouble

	Snapshot bool
	Source   Source // zero: it was made empty
}

// Source is what a volume was made of.
type Source struct {
	Volume  block.VolumeID // or snapshot; it may be gone
	TakenAt time.Time      // the moment whose content it is; settled when it is no longer pending
	Pending bool           // nobody can use it yet
}

// Query selects volumes.
type Query struct {
	Limit     int            // of a page; 0: the service's choice
	Token     string         // Next of the page before; "": the first one
	Snapshots bool           // these, and no others; else none of them
	Source    block.VolumeID // only what was made of this volume; zero: all
}

// Trouble is one thing that is wrong with a volume now.
type Trouble struct {
	Severe  bool   // it does not serve; else it serves, but not as it should
	Reason  string // CamelCase
	Message string // what is wrong and what to do
}

// Page is part of a list; Next is "" for the last.
type Page struct {
	Volumes []Volume
	Next    string
}

// Terms are what a node gets a volume for.
type Terms struct {
	ReadOnly bool
	Alone    bool // no other node may have it meanwhile, though all only read
}

// Capacity is in bytes of volumes, whatever their copies take.
type Capacity struct {
	Available int64
	Largest   int64 // volume that is accepted now
}
