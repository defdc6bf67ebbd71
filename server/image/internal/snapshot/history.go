package snapshot

import (
	"context"
	"errors"
	"fmt"
	"math"
	"sync/atomic"

	"golang.org/x/sync/semaphore"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/index"
	"github.com/gabion-storage/gabion/server/image/internal/volume"
	"github.com/gabion-storage/gabion/server/vfs"
)

// The names of a chain's directory, and of its retired base.
const (
	SnapshotsDir  = "snapshots"
	RetiredPrefix = ".base-"
)

// History connects a chain to its base; see SNAPSHOTS.md.
type History struct {
	Disk      *device.Device
	Images    volume.Catalog
	histories *Histories
	ID        index.ChainID
	Retired   *volume.Entry // of the retired base

	baseRemains bool // removeFiles has a retired base to delete; changed only while that is closed

	reverting device.Turn // held by the revert that changes the retired base

	opening device.Turn
	Chain   *chain.Chain // set once, with opening held
	damage  error        // why there will be no chain; guarded by opening

	Stored     atomic.Bool // its directory exists
	Linked     atomic.Bool // the source's image is known to be its base
	HasBase    atomic.Bool // the last search found a base, live or retired
	MayReclaim atomic.Bool // it may have blocks that nothing needs
	sweep      *sweep      // the running search for them, or nil; only Tidy uses it

	// Only Tidy uses these.
	unrecovered bool // an earlier process may have left a merge unfinished
	resharing   resharing

	// lending is held shared by borrowers, and exclusively to change the fields below.
	lending     *semaphore.Weighted
	base        *SourceImage // nil while it is closed, or if there is none
	attachments int          // counts the changes of base
	gone        bool
}

// ErrChainGone means that a chain was removed after its last layer.
var ErrChainGone = fmt.Errorf("%w: the chain of snapshots was removed", block.ErrUnavailable)

func (s *Histories) newHistory(id index.ChainID) *History {
	return &History{
		Disk: s.disk, Images: s.images, histories: s, ID: id, Retired: s.images.NewRetired(id.Source, RetiredPrefix+id.String()),
		reverting: device.NewTurn(), opening: device.NewTurn(), lending: semaphore.NewWeighted(math.MaxInt64),
	}
}

func (h *History) config() chain.Config {
	d := h.Disk
	return chain.Config{
		OpenDir: h.openDir, LogFlags: d.Uncached, ExtentSize: d.Geometry.ExtentSize,
		Device: chainDevice{d}, Cache: h.histories.cache, Log: d.Log.With("disk_id", d.Name),
		LargeBlocks: d.LargeBlocks, Damaged: h.Images.NoteLosses,
	}
}

func (h *History) openDir() (vfs.Dir, error) {
	d, create := h.Disk, !h.Stored.Load()
	all, err := d.Subdirectory(d.Dir, SnapshotsDir, create)
	if err != nil {
		return nil, err
	}
	defer all.Close()
	dir, err := d.Subdirectory(all, h.ID.String(), create)
	if err == nil {
		h.Stored.Store(true)
	}
	if err == nil && create {
		d.TakeBallast()
	}
	return dir, err
}

// Open reads the chain on the first call. ErrCorrupt is final.
func (h *History) Open() (err error) {
	h.opening.Lock()
	defer h.opening.Unlock()
	if h.Chain != nil || h.damage != nil {
		return h.damage
	}
	if h.Chain, err = chain.Open(h.config()); err == nil {
		return nil
	}
	if err = fmt.Errorf("%s/%s: %w", SnapshotsDir, h.ID, device.MissingIsCorrupt(err)); errors.Is(err, block.ErrCorrupt) {
		h.damage = err
	}
	return err
}

func (h *History) lend(weight int64) (release func()) {
	_ = h.lending.Acquire(context.Background(), weight) // fails only with its context
	return func() { h.lending.Release(weight) }
}

// excludeBorrowers waits for the borrowers, and keeps further ones waiting.
func (h *History) excludeBorrowers() (release func()) { return h.lend(math.MaxInt64) }

// attach sets the open base, or nil. It returns false if the history was removed.
func (h *History) attach(base *SourceImage) bool {
	defer h.excludeBorrowers()()
	if h.gone {
		return false
	}
	if h.base = base; base != nil {
		base.baseOf.Store(h)
		h.HasBase.Store(true)
	}
	h.attachments++
	return true
}

// Borrow calls use with the base of an open history, which may be chain.NoBase. use must not borrow
// again.
func (h *History) Borrow(use func(chain.Base) error) error {
	searchedAt := -1
	try := func() (done bool, err error) {
		defer h.lend(1)()
		var b chain.Base = chain.NoBase{}
		switch {
		case h.gone:
			return true, ErrChainGone
		case h.base != nil:
			b = h.base.AsBase()
			h.base.Borrowed.Store(true)
		case searchedAt != h.attachments:
			searchedAt = h.attachments
			return false, nil
		default:
			h.HasBase.Store(false)
		}
		if err := h.Chain.Recover(b); err != nil {
			return true, err
		}
		return true, use(b)
	}
	for {
		if done, err := try(); done {
			return err
		}
		if err := h.openBase(); err != nil {
			return err
		}
	}
}

// openBase opens the images that may be the base. The right one attaches itself.
func (h *History) openBase() error {
	if !h.Retired.Exists.Load() {
		if err := h.Images.EntryFor(h.ID.Source).Owner.EnsureOpen(); err != nil {
			return err
		}
	}
	return h.Retired.Owner.EnsureOpen()
}

// CheckBase returns ErrCorrupt if snapshots depend on a base that is missing or corrupt.
func (h *History) CheckBase() error {
	return h.Borrow(func(b chain.Base) error {
		if b == (chain.NoBase{}) && h.Chain.UsesBase() {
			return fmt.Errorf("%w: the image of volume %s, which holds its unchanged blocks, is missing or damaged", block.ErrCorrupt, h.ID.Source)
		}
		return nil
	})
}

// Compare checks that an open chain still has its directory. It skips one that is being opened.
func (h *History) Compare() error {
	if !h.Stored.Load() || !h.opening.TryLock() {
		return nil
	}
	open := h.Chain != nil
	if h.opening.Unlock(); !open {
		return nil
	}
	dir, err := h.openDir()
	if err == nil {
		_ = dir.Close()
	} else if errors.Is(err, block.ErrNotFound) && h.histories.Find(h.ID) == h {
		return fmt.Errorf("%s/%s: %w", SnapshotsDir, h.ID, err)
	}
	return nil
}

// Snapshots lists the volumes of the layers that have an image. It is empty for a chain that cannot
// be opened, which a crash before its first commit also leaves. Only the images of its snapshots
// show that something is lost.
func (h *History) Snapshots() (ids []block.VolumeID) {
	if h.Open() != nil {
		return nil
	}
	for _, l := range h.Chain.Layers() {
		if h.Images.Existing(l.Volume) != nil {
			ids = append(ids, l.Volume)
		}
	}
	return ids
}

// WhileStored keeps the chain from being removed. Unlike borrow, it leaves the base alone.
func (h *History) WhileStored(use func() error) error {
	defer h.lend(1)()
	if h.gone {
		return ErrChainGone
	}
	return use()
}

// BaseDir returns the directory of the chain's base, or "".
func (h *History) BaseDir() string {
	if h.Retired.Exists.Load() {
		return h.Retired.Dir
	}
	linked := h.Linked.Load()
	if !linked { // a missing or damaged image is no base
		_ = index.Peek(h.Disk, h.ID.Source, func(x *index.Reader) { linked = x.Header().Link == index.Link{Chain: h.ID} })
	}
	if !linked {
		return ""
	}
	return h.ID.Source.String()
}

// HasLayers reports whether a chain has any snapshot. h may be nil.
func (h *History) HasLayers() bool { return h != nil && len(h.Chain.Layers()) > 0 }

// isOpen reports whether the chain was read. It waits for a running open.
func (h *History) isOpen() bool {
	h.opening.Lock()
	defer h.opening.Unlock()
	return h.Chain != nil
}

// Revert runs do while no other revert changes the retired base. It returns false without doing so
// if ctx ends or aborted is closed first.
func (h *History) Revert(ctx context.Context, aborted <-chan struct{}, do func()) (ran bool) {
	select {
	case h.reverting <- struct{}{}:
	case <-aborted:
		return false
	case <-ctx.Done():
		return false
	}
	defer h.reverting.Unlock()
	do()
	return true
}

// Reinstate records that the retired base has been renamed to the source's image, while it was
// closed.
func (h *History) Reinstate() {
	h.Linked.Store(true)
	h.Retired.Exists.Store(false)
	h.attach(nil) // a borrower that has just looked under the old name looks again
}

// chainDevice implements chain.Device.
type chainDevice struct{ *device.Device }

func (d chainDevice) Sync(sync func() error) error {
	if err := d.Err(); err != nil {
		return err
	}
	d.RecordSyncs.Add(1)
	if err := d.SyncIndex(sync); err != nil {
		return d.Fail(err)
	}
	return d.Err()
}

func (d chainDevice) WriteFailed(err error) error {
	return d.FailUnlessFull(device.Postponed(err))
}

func (d chainDevice) ReadFailed(err error) error {
	d.NoteReadError(err)
	return d.ProbeDevice(vfs.AlignedBuffer(grid.Grain))
}

// ReadDataFile reads and describes blocks of a data file, without verifying them.
func ReadDataFile(d *device.Device, f vfs.File, parts []chain.Blocks) error {
	return chain.ReadFile(chainDevice{d}, f, parts)
}
