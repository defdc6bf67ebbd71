package image

import (
	"sync/atomic"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
)

// catalog is a disk's list of volumes. Its methods never wait for the device.
type catalog interface {
	// entryFor returns a volume's entry, which it creates if necessary.
	entryFor(id block.VolumeID) *volumeEntry
	// existing returns a volume's entry, or nil unless the volume has an image.
	existing(id block.VolumeID) *volumeEntry
	// listImages returns the volumes that have an image, sorted.
	listImages() []block.VolumeID
	// newRetired returns an entry for a source's retired base, which the catalog does not list.
	newRetired(source block.VolumeID, dir string) *volumeEntry
	// noteLosses records bad blocks of a volume, whose image need not exist yet.
	noteLosses(id block.VolumeID, damage chain.Damage)
}

// volumeEntry is what a disk knows of an image, whether that is open or not. It lasts as long as the disk.
type volumeEntry struct {
	id      block.VolumeID
	dir     string // set if the directory is not named after the volume
	owner   imageOwner
	watcher spaceWatcher

	exists atomic.Bool // the directory exists; changed only while the owner keeps the image from opening
	// reflinks counts the events that may have shared the image's blocks: its clones, its fills, those
	// of relatives, and all that happened before the disk was opened.
	reflinks atomic.Uint64
	// proven is the number of the last search in which the image supplied blocks as a distant relative.
	proven  atomic.Uint64
	written atomic.Int64 // bytes since the disk was opened
	cutting atomic.Int32 // unfinished attempts to create the volume that have a layer
	losses  losses
}

// imageOwner opens and closes the image of an entry.
type imageOwner interface {
	// ensureOpen opens the image, unless it is missing or corrupt.
	ensureOpen() error
	// whileClosed closes the image, after a sync if that is set, and keeps it closed during do.
	whileClosed(sync bool, do func() error) error
}

// spaceWatcher learns which blocks of an image may have lost their own space. Its methods do not block.
type spaceWatcher interface {
	examine(r grid.Range)
	examineAll()
	// examineShared is examine after a reflink, which it adds to the count.
	examineShared(r grid.Range, count *atomic.Uint64)
}

// noteReflinkIn counts a reflink within a range, so that preallocation examines only that range.
func (e *volumeEntry) noteReflinkIn(r grid.Range) { e.watcher.examineShared(r, &e.reflinks) }

// compareVolumes orders volumes by their ids.
func compareVolumes(a, b block.VolumeID) int { return a.Compare(b.UUID) }
