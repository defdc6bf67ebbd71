package image

import (
	"errors"
	"fmt"
	"slices"
	"sync"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
)

// histories is the chains of a disk.
type histories struct {
	cache chain.Cache

	mu   sync.Mutex
	list []*history // replaced on every change
	last uint32     // the highest chainID.n so far

	leftovers []*history // removed from the list, but not from the disk
}

func (s *histories) all() []*history {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.list
}

// of lists the histories of a source.
func (s *histories) of(source block.VolumeID) (list []*history) {
	for _, h := range s.all() {
		if h.id.source == source {
			list = append(list, h)
		}
	}
	return list
}

func (s *histories) find(id chainID) *history {
	for _, h := range s.all() {
		if h.id == id {
			return h
		}
	}
	return nil
}

// open returns an open history. ErrCorrupt: it is missing or damaged.
func (s *histories) open(id chainID) (*history, error) {
	h := s.find(id)
	if h == nil {
		return nil, fmt.Errorf("%w: %s/%s is missing", block.ErrCorrupt, snapshotsDir, id)
	}
	return h, h.open()
}

// found returns the history of a name that Open has found on the disk.
func (s *histories) found(d *Disk, id chainID) *history {
	h := s.find(id)
	if h == nil {
		h = newHistory(d, id)
		h.stored.Store(true)
		h.mayReclaim.Store(true)
		h.unrecovered = true
		s.list, s.last = append(s.list, h), max(s.last, id.n)
	}
	return h
}

// create starts an empty chain in memory.
func (s *histories) create(d *Disk, source block.VolumeID) *history {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.last++
	h := newHistory(d, chainID{source, s.last})
	h.chain = chain.New(h.config())
	s.list = append(slices.Clip(s.list), h)
	return h
}

func (s *histories) remove(h *history) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.list = slices.DeleteFunc(slices.Clone(s.list), func(other *history) bool { return other == h })
}

func (s *histories) addLeftover(h *history) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.leftovers = append(s.leftovers, h)
}

func (s *histories) takeLeftovers() (list []*history) {
	s.mu.Lock()
	defer s.mu.Unlock()
	list, s.leftovers = s.leftovers, nil
	return list
}

// listHistories finds the chains, without opening them.
func (d *Disk) listHistories() error {
	dir, err := d.dir.OpenDir(snapshotsDir)
	if errors.Is(err, block.ErrNotFound) {
		return nil
	}
	if err != nil {
		return err
	}
	defer dir.Close()
	entries, err := dir.ReadDir()
	for _, e := range entries {
		if id, ok := parseChainID(e.Name); ok && e.Dir {
			d.histories.found(d, id)
		} else {
			d.log.Warn("ignoring an unknown file in the snapshots directory", "disk_id", d.name, "name", e.Name)
		}
	}
	return errors.Join(err, dir.Sync())
}

// vacantHistory returns a source's chain that any image of it can be the base of, or nil. If create is
// set, it starts one instead. Called with the source's holder.joining held.
func (d *Disk) vacantHistory(source block.VolumeID, create bool) *history {
	for _, h := range d.histories.of(source) {
		if !h.retired.exists.Load() && h.open() == nil && !h.chain.UsesBase() {
			return h
		}
	}
	if create {
		return d.histories.create(d, source)
	}
	return nil
}

// join makes a plain image the base of a chain in memory, unless it is one. It returns nil if no chain
// is vacant and create is not set.
func (i *Image) join(create bool) *history {
	joining := i.disk.place(i.id).joining
	joining.Lock()
	defer joining.Unlock()
	for i.history() == nil {
		h := i.disk.vacantHistory(i.id, create)
		if h == nil {
			break
		}
		if h.attach(i) && len(i.strayRuns()) > 0 { // once a snapshot is taken, only a sweep finds them
			h.mayReclaim.Store(true)
		}
	}
	return i.history()
}

// history returns the chain that the image is the base of, or nil.
func (i *Image) history() *history { return i.baseOf.Load() }

// joinDurably is join for any sealed image, with the link in its header.
func (i *Image) joinDurably(create bool) error {
	if i.logged != nil || !i.Sealed() || i.join(create) == nil {
		return nil
	}
	return i.storeLink()
}

// storeLink makes both header slots of a plain image name its chain, or none.
func (i *Image) storeLink() error {
	h := i.history()
	if h == nil {
		return i.index.storeLink(link{})
	}
	err := i.index.storeLink(link{chain: h.id})
	if err == nil && !i.retired() {
		h.linked.Store(true)
	}
	return err
}

func (i *Image) retired() bool { return i.name != i.id.String() }

// openAsBase attaches an image that is being opened to the chain that its header names.
func (i *Image) openAsBase() error {
	id := i.index.Header().link.chain
	if id == (chainID{}) {
		return i.storeLink()
	}
	h, err := i.disk.histories.open(id)
	if errors.Is(err, block.ErrCorrupt) || err == nil && h.retired.exists.Load() != i.retired() {
		return i.storeLink() // its snapshots, if it has any, report the damage
	}
	if err != nil {
		return err
	}
	if err := i.index.checkPairing(h.chain.Progress(), h.chain.BaseRevision()); err != nil {
		i.disk.log.Error("the snapshots of a volume are lost on this disk", "disk_id", i.disk.name, "volume_id", i.id.String(), "err", err)
		return i.storeLink()
	}
	i.baseOf.Store(h)
	i.openTrust(h.chain)
	if err := errors.Join(h.chain.Recover(i.asBase()), i.storeLink()); err != nil {
		return err
	}
	if !h.hasBase.Load() {
		i.noteLostExtents(i.index.lostAtOpen())
	}
	if !h.attach(i) {
		return errChainGone
	}
	return nil
}

// historyFor returns the chain that an arriving snapshot should join.
func (d *Disk) historyFor(source block.VolumeID) (*history, error) {
	if h, err := d.liveHistory(source); h != nil || err != nil {
		return h, err
	}
	for _, h := range slices.Backward(d.histories.of(source)) {
		if h.open() == nil && h.checkBase() == nil {
			return h, nil
		}
	}
	joining := d.place(source).joining
	joining.Lock()
	vacant := d.vacantHistory(source, true)
	joining.Unlock()
	if h, err := d.liveHistory(source); h != nil || err != nil { // a seal may have just missed the chain
		return h, err
	}
	return vacant, nil
}

// liveHistory makes a source's image a base if it can be one, and returns its chain.
func (d *Disk) liveHistory(source block.VolumeID) (*history, error) {
	img, err := d.place(source).openIfUsable(d, source)
	if img == nil {
		return nil, err
	}
	err = img.operation("link volume "+img.name, func() error { return img.joinDurably(true) })
	if errors.Is(err, block.ErrShutdown) { // it is being deleted
		return nil, nil
	}
	return img.history(), err
}

// adjustBallast restores the ballast, or frees it after the last chain.
func (d *Disk) adjustBallast() error {
	if d.upgrading.Load() {
		d.upgrading.Store(slices.ContainsFunc(d.histories.all(), (*history).mayReshare))
	}
	d.keepBallast(len(d.histories.all()) > 0)
	return nil
}
