package image

import (
	"context"
	"errors"
	"fmt"
	"math"
	"sync/atomic"

	"golang.org/x/sync/semaphore"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/vfs"
)

const (
	snapshotsDir  = "snapshots"
	retiredPrefix = ".base-"
)

// history connects a chain to its base; see SNAPSHOTS.md.
type history struct {
	disk      *device
	images    catalog
	histories *histories
	id        chainID
	retired   *volumeEntry // of the retired base

	baseRemains bool // removeFiles has a retired base to delete; changed only while that is closed

	reverting turn // held by the revert that changes the retired base

	opening turn
	chain   *chain.Chain // set once, with opening held
	damage  error        // why there will be no chain; guarded by opening

	stored     atomic.Bool // its directory exists
	linked     atomic.Bool // the source's image is known to be its base
	hasBase    atomic.Bool // the last search found a base, live or retired
	mayReclaim atomic.Bool // it may have blocks that nothing needs
	sweep      *sweep      // the running search for them, or nil; only Tidy uses it

	// Only Tidy uses these.
	unrecovered bool // an earlier process may have left a merge unfinished
	resharing   resharing

	// lending is held shared by borrowers, and exclusively to change the fields below.
	lending     *semaphore.Weighted
	base        *sourceImage // nil while it is closed, or if there is none
	attachments int          // counts the changes of base
	gone        bool
}

var errChainGone = fmt.Errorf("%w: the chain of snapshots was removed", block.ErrUnavailable)

func (s *histories) newHistory(id chainID) *history {
	return &history{
		disk: s.disk, images: s.images, histories: s, id: id, retired: s.images.newRetired(id.source, retiredPrefix+id.String()),
		reverting: newTurn(), opening: newTurn(), lending: semaphore.NewWeighted(math.MaxInt64),
	}
}

func (h *history) config() chain.Config {
	d := h.disk
	return chain.Config{
		OpenDir: h.openDir, LogFlags: d.uncached, ExtentSize: d.geometry.ExtentSize,
		Device: chainDevice{d}, Cache: &h.histories.cache, Log: d.log.With("disk_id", d.name),
		LargeBlocks: d.largeBlocks, Damaged: h.images.noteLosses,
	}
}

func (h *history) openDir() (vfs.Dir, error) {
	d, create := h.disk, !h.stored.Load()
	all, err := d.subdirectory(d.dir, snapshotsDir, create)
	if err != nil {
		return nil, err
	}
	defer all.Close()
	dir, err := d.subdirectory(all, h.id.String(), create)
	if err == nil {
		h.stored.Store(true)
	}
	if err == nil && create {
		d.takeBallast()
	}
	return dir, err
}

// open reads the chain on the first call. ErrCorrupt is final.
func (h *history) open() (err error) {
	h.opening.Lock()
	defer h.opening.Unlock()
	if h.chain != nil || h.damage != nil {
		return h.damage
	}
	if h.chain, err = chain.Open(h.config()); err == nil {
		return nil
	}
	if err = fmt.Errorf("%s/%s: %w", snapshotsDir, h.id, missingIsCorrupt(err)); errors.Is(err, block.ErrCorrupt) {
		h.damage = err
	}
	return err
}

func (h *history) lend(weight int64) (release func()) {
	_ = h.lending.Acquire(context.Background(), weight) // fails only with its context
	return func() { h.lending.Release(weight) }
}

// excludeBorrowers waits for the borrowers, and keeps further ones waiting.
func (h *history) excludeBorrowers() (release func()) { return h.lend(math.MaxInt64) }

// attach sets the open base, or nil. It returns false if the history was removed.
func (h *history) attach(base *sourceImage) bool {
	defer h.excludeBorrowers()()
	if h.gone {
		return false
	}
	if h.base = base; base != nil {
		base.baseOf.Store(h)
		h.hasBase.Store(true)
	}
	h.attachments++
	return true
}

// borrow calls use with the base of an open history, which may be chain.NoBase. use must not borrow
// again.
func (h *history) borrow(use func(chain.Base) error) error {
	searchedAt := -1
	try := func() (done bool, err error) {
		defer h.lend(1)()
		var b chain.Base = chain.NoBase{}
		switch {
		case h.gone:
			return true, errChainGone
		case h.base != nil:
			b = h.base.asBase()
			h.base.borrowed.Store(true)
		case searchedAt != h.attachments:
			searchedAt = h.attachments
			return false, nil
		default:
			h.hasBase.Store(false)
		}
		if err := h.chain.Recover(b); err != nil {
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
func (h *history) openBase() error {
	if !h.retired.exists.Load() {
		if err := h.images.entryFor(h.id.source).owner.ensureOpen(); err != nil {
			return err
		}
	}
	return h.retired.owner.ensureOpen()
}

// checkBase returns ErrCorrupt if snapshots depend on a base that is missing or corrupt.
func (h *history) checkBase() error {
	return h.borrow(func(b chain.Base) error {
		if b == (chain.NoBase{}) && h.chain.UsesBase() {
			return fmt.Errorf("%w: the image of volume %s, which holds its unchanged blocks, is missing or damaged", block.ErrCorrupt, h.id.source)
		}
		return nil
	})
}

// compare checks that an open chain still has its directory. It skips one that is being opened.
func (h *history) compare() error {
	if !h.stored.Load() || !h.opening.TryLock() {
		return nil
	}
	open := h.chain != nil
	if h.opening.Unlock(); !open {
		return nil
	}
	dir, err := h.openDir()
	if err == nil {
		_ = dir.Close()
	} else if errors.Is(err, block.ErrNotFound) && h.histories.find(h.id) == h {
		return fmt.Errorf("%s/%s: %w", snapshotsDir, h.id, err)
	}
	return nil
}

// snapshots lists the volumes of the layers that have an image. It is empty for a chain that cannot
// be opened, which a crash before its first commit also leaves. Only the images of its snapshots
// show that something is lost.
func (h *history) snapshots() (ids []block.VolumeID) {
	if h.open() != nil {
		return nil
	}
	for _, l := range h.chain.Layers() {
		if h.images.existing(l.Volume) != nil {
			ids = append(ids, l.Volume)
		}
	}
	return ids
}

// whileStored keeps the chain from being removed. Unlike borrow, it leaves the base alone.
func (h *history) whileStored(use func() error) error {
	defer h.lend(1)()
	if h.gone {
		return errChainGone
	}
	return use()
}

// baseDir returns the directory of the chain's base, or "".
func (h *history) baseDir() string {
	if h.retired.exists.Load() {
		return h.retired.dir
	}
	linked := h.linked.Load()
	if !linked { // a missing or damaged image is no base
		_ = peekIndex(h.disk, h.id.source, func(x *indexReader) { linked = x.Header().link == link{chain: h.id} })
	}
	if !linked {
		return ""
	}
	return h.id.source.String()
}

// hasLayers reports whether a chain has any snapshot. h may be nil.
func (h *history) hasLayers() bool { return h != nil && len(h.chain.Layers()) > 0 }

// isOpen reports whether the chain was read. It waits for a running open.
func (h *history) isOpen() bool {
	h.opening.Lock()
	defer h.opening.Unlock()
	return h.chain != nil
}

// revert runs do while no other revert changes the retired base. It returns false without doing so if
// ctx ends or aborted is closed first.
func (h *history) revert(ctx context.Context, aborted <-chan struct{}, do func()) (ran bool) {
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

// reinstate records that the retired base has been renamed to the source's image, while it was closed.
func (h *history) reinstate() {
	h.linked.Store(true)
	h.retired.exists.Store(false)
	h.attach(nil) // a borrower that has just looked under the old name looks again
}
