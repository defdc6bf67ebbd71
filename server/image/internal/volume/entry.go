package volume

import (
	"sync"
	"sync/atomic"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
)

// Catalog is a disk's list of volumes. Its methods never wait for the device.
type Catalog interface {
	// EntryFor returns a volume's entry, which it creates if necessary.
	EntryFor(id block.VolumeID) *Entry
	// Existing returns a volume's entry, or nil unless the volume has an image.
	Existing(id block.VolumeID) *Entry
	// ListImages returns the volumes that have an image, sorted.
	ListImages() []block.VolumeID
	// NewRetired returns an entry for a source's retired base, which the catalog does not list.
	NewRetired(source block.VolumeID, dir string) *Entry
	// NoteLosses records bad blocks of a volume, whose image need not exist yet.
	NoteLosses(id block.VolumeID, damage chain.Damage)
}

// Entry is what a disk knows of an image, whether that is open or not. It lasts as long as the
// disk.
type Entry struct {
	ID    block.VolumeID
	Dir   string // set if the directory is not named after the volume
	Owner ImageOwner
	SpaceWatcher

	Exists atomic.Bool // the directory exists; changed only while the owner keeps the image from opening
	// Reflinks counts the events that may have shared the image's blocks: its clones, its fills,
	// those of relatives, and all that happened before the disk was opened.
	Reflinks atomic.Uint64
	// Proven is the number of the last search in which the image supplied blocks as a distant
	// relative.
	Proven  atomic.Uint64
	Written atomic.Int64 // bytes since the disk was opened
	Cloning atomic.Int32 // unfinished attempts to create the volume that have a layer
	Losses  Losses
}

// ImageOwner opens and closes the image of an entry.
type ImageOwner interface {
	// EnsureOpen opens the image, unless it is missing or corrupt.
	EnsureOpen() error
	// WhileClosed closes the image, after a sync if that is set, and keeps it closed during do.
	WhileClosed(sync bool, do func() error) error
}

// SpaceWatcher learns which blocks of an image may have lost their own space. Its methods do not
// block.
type SpaceWatcher interface {
	Examine(r grid.Range)
	ExamineAll()
	// ExamineShared is examine after a reflink, which it adds to the count.
	ExamineShared(r grid.Range, count *atomic.Uint64)
}

// NoteReflinkIn counts a reflink within a range, so that preallocation examines only that range.
func (e *Entry) NoteReflinkIn(r grid.Range) { e.ExamineShared(r, &e.Reflinks) }

// CompareVolumes orders volumes by their ids.
func CompareVolumes(a, b block.VolumeID) int { return a.Compare(b.UUID) }

// maxLosses is the number of ranges beyond which a volume's losses are rounded outwards.
const maxLosses = 256

// Losses is the bad blocks of a volume that its primary has not seen; see "Bad blocks" in
// SNAPSHOTS.md.
type Losses struct {
	mu     sync.Mutex
	damage chain.Damage // its ranges are replaced on every change
}

// Add reports whether these are the only losses.
func (s *Losses) Add(more chain.Damage) (first bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	first, all := len(s.damage.Ranges) == 0, s.damage.Union(more.Ranges)
	for unit := int64(block.MaxFill); len(all) > maxLosses; unit *= 2 {
		all, more.Mismatch = roundOut(all, unit), true // the added blocks may be readable and wrong
	}
	s.damage = chain.Damage{Ranges: all, Mismatch: more.Mismatch || s.damage.Mismatch && !first}
	return first
}

func roundOut(set grid.Ranges, unit int64) (rounded grid.Ranges) {
	var last grid.Range
	for _, r := range set {
		last = grid.Range{Off: max(last.End, r.Off/unit*unit), End: (r.End + unit - 1) / unit * unit}
		rounded.Add(last)
	}
	return rounded
}

// Get returns the losses so far.
func (s *Losses) Get() chain.Damage {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.damage
}

// Remove forgets the losses within a set.
func (s *Losses) Remove(set grid.Ranges) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.damage.Ranges = s.damage.Without(set)
}

// NoteUnreadable records that a background task has failed to read a range of head.img.
func (v *Handle) NoteUnreadable(off, length int64, err error) {
	v.Disk.NoteReadError(err)
	v.Images.NoteLosses(v.ID, chain.Damage{Ranges: grid.Ranges{grid.WholeBlocks(off, length)}})
}
