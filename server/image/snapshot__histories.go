package image

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
)

// histories is the chains of a disk.
type histories struct {
	disk      *device
	images    catalog
	checksums *sumCache // counts corrupt blocks
	cache     chain.Cache

	mu   sync.Mutex
	list []*history // replaced on every change
	last uint32     // the highest chainID.n so far

	turns map[block.VolumeID]turn // see joining

	leftovers []*history // removed from the list, but not from the disk
}

// newHistories returns an empty list; load must follow.
func newHistories(d *device, images catalog, checksums *sumCache) *histories {
	return &histories{disk: d, images: images, checksums: checksums, turns: map[block.VolumeID]turn{}}
}

// joining returns the turn that is held to choose a source's chain.
func (s *histories) joining(source block.VolumeID) turn {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.turns[source] == nil {
		s.turns[source] = newTurn()
	}
	return s.turns[source]
}

// all lists the chains. The result must not be changed.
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
func (s *histories) found(id chainID) *history {
	h := s.find(id)
	if h == nil {
		h = s.newHistory(id)
		h.stored.Store(true)
		h.mayReclaim.Store(true)
		h.unrecovered = true
		s.list, s.last = append(s.list, h), max(s.last, id.n)
	}
	return h
}

// create starts an empty chain in memory.
func (s *histories) create(source block.VolumeID) *history {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.last++
	h := s.newHistory(chainID{source, s.last})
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

// load finds the chains, without opening them.
func (s *histories) load() error {
	dir, err := s.disk.dir.OpenDir(snapshotsDir)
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
			s.found(id)
		} else {
			s.disk.log.Warn("ignoring an unknown file in the snapshots directory", "disk_id", s.disk.name, "name", e.Name)
		}
	}
	return errors.Join(err, dir.Sync())
}

// vacant returns a source's chain that any image of it can be the base of, or nil. If create is
// set, it starts one instead. Called with the source's joining turn held.
func (s *histories) vacant(source block.VolumeID, create bool) *history {
	for _, h := range s.of(source) {
		if !h.retired.exists.Load() && h.open() == nil && !h.chain.UsesBase() {
			return h
		}
	}
	if create {
		return s.create(source)
	}
	return nil
}

// historyFor returns the chain that an arriving snapshot should join.
func (s *histories) historyFor(source block.VolumeID, live func() (*history, error)) (*history, error) {
	if h, err := live(); h != nil || err != nil {
		return h, err
	}
	for _, h := range slices.Backward(s.of(source)) {
		if h.open() == nil && h.checkBase() == nil {
			return h, nil
		}
	}
	joining := s.joining(source)
	joining.Lock()
	vacant := s.vacant(source, true)
	joining.Unlock()
	if h, err := live(); h != nil || err != nil { // a seal may have just missed the chain
		return h, err
	}
	return vacant, nil
}

// adjustBallast restores the ballast, or frees it after the last chain.
func (s *histories) adjustBallast() error {
	if s.disk.upgrading.Load() {
		s.disk.upgrading.Store(slices.ContainsFunc(s.all(), (*history).mayReshare))
	}
	s.disk.keepBallast(len(s.all()) > 0)
	return nil
}

// foundRetired reports whether a name in the volumes directory is that of a retired base, and records it.
// The disk's open calls it.
func (s *histories) foundRetired(name string) bool {
	id, ok := parseChainID(strings.TrimPrefix(name, retiredPrefix))
	if ok = ok && name == retiredPrefix+id.String(); ok {
		s.found(id).retired.exists.Store(true)
	}
	return ok
}

// borrowers returns the volumes of the layers in the open chains. Their images may open a base.
func (s *histories) borrowers() map[block.VolumeID]bool {
	ids := map[block.VolumeID]bool{}
	for _, h := range s.all() {
		if h.isOpen() {
			for _, l := range h.chain.Layers() {
				ids[l.Volume] = true
			}
		}
	}
	return ids
}

// Close syncs and closes the retired bases, and closes the chains. All other images must be closed.
func (s *histories) Close() (err error) {
	for _, h := range s.all() {
		err = errors.Join(err, h.retired.owner.whileClosed(true, func() error { return nil }))
	}
	for _, h := range s.all() {
		if h.isOpen() {
			h.chain.Close()
		}
	}
	return err
}
