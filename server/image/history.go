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
	disk    *Disk
	id      chainID
	retired *holder // of the retired base

	baseRemains bool // removeFiles has a retired base to delete; guarded by retired.mu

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
	base        *Image // nil while it is closed, or if there is none
	attachments int    // counts the changes of base
	gone        bool
}

var errChainGone = fmt.Errorf("%w: the chain of snapshots was removed", block.ErrUnavailable)

func newHistory(d *Disk, id chainID) *history {
	h := &history{disk: d, id: id, retired: newHolder(), opening: newTurn(), lending: semaphore.NewWeighted(math.MaxInt64)}
	h.retired.dir = retiredPrefix + id.String()
	return h
}

func (h *history) config() chain.Config {
	d := h.disk
	return chain.Config{
		OpenDir: h.openDir, LogFlags: d.uncached, ExtentSize: d.geometry.ExtentSize,
		Device: chainDevice{d.device}, Cache: &d.histories.cache, Log: d.log.With("disk_id", d.name),
		LargeBlocks: d.largeBlocks, Damaged: d.noteLosses,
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
func (h *history) attach(base *Image) bool {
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
		if _, err := h.disk.place(h.id.source).openIfUsable(h.disk, h.id.source); err != nil {
			return err
		}
	}
	_, err := h.retired.openIfUsable(h.disk, h.id.source)
	return err
}

// openIfUsable opens the image, and returns nil if it is missing or corrupt.
func (h *holder) openIfUsable(d *Disk, id block.VolumeID) (*Image, error) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if !h.exists.Load() {
		return nil, nil
	}
	img, err := h.open(d, id)
	if errors.Is(err, block.ErrCorrupt) {
		return nil, nil
	}
	return img, err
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
