package snapshot

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/index"
	"github.com/gabion-storage/gabion/server/image/internal/sums"
	"github.com/gabion-storage/gabion/server/image/internal/volume"
)

// Histories is the chains of a disk.
type Histories struct {
	disk      *device.Device
	images    volume.Catalog
	checksums *sums.Cache // counts corrupt blocks
	cache     *chain.Cache

	mu   sync.Mutex
	list []*History // replaced on every change
	last uint32     // the highest ChainID.N so far

	turns map[block.VolumeID]device.Turn // see joining

	leftovers []*History // removed from the list, but not from the disk
}

// NewHistories returns an empty list; Load must follow.
func NewHistories(d *device.Device, images volume.Catalog, checksums *sums.Cache) *Histories {
	return &Histories{disk: d, images: images, checksums: checksums, cache: chain.NewCache(), turns: map[block.VolumeID]device.Turn{}}
}

// joining returns the turn that is held to choose a source's chain.
func (s *Histories) joining(source block.VolumeID) device.Turn {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.turns[source] == nil {
		s.turns[source] = device.NewTurn()
	}
	return s.turns[source]
}

// All lists the chains. The result must not be changed.
func (s *Histories) All() []*History {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.list
}

// Of lists the histories of a source.
func (s *Histories) Of(source block.VolumeID) (list []*History) {
	for _, h := range s.All() {
		if h.ID.Source == source {
			list = append(list, h)
		}
	}
	return list
}

// Find returns a chain, or nil.
func (s *Histories) Find(id index.ChainID) *History {
	for _, h := range s.All() {
		if h.ID == id {
			return h
		}
	}
	return nil
}

// open returns an open history. ErrCorrupt: it is missing or damaged.
func (s *Histories) open(id index.ChainID) (*History, error) {
	h := s.Find(id)
	if h == nil {
		return nil, fmt.Errorf("%w: %s/%s is missing", block.ErrCorrupt, SnapshotsDir, id)
	}
	return h, h.Open()
}

// found returns the history of a name that Open has found on the disk.
func (s *Histories) found(id index.ChainID) *History {
	h := s.Find(id)
	if h == nil {
		h = s.newHistory(id)
		h.Stored.Store(true)
		h.MayReclaim.Store(true)
		h.unrecovered = true
		s.list, s.last = append(s.list, h), max(s.last, id.N)
	}
	return h
}

// create starts an empty chain in memory.
func (s *Histories) create(source block.VolumeID) *History {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.last++
	h := s.newHistory(index.ChainID{Source: source, N: s.last})
	h.Chain = chain.New(h.config())
	s.list = append(slices.Clip(s.list), h)
	return h
}

func (s *Histories) remove(h *History) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.list = slices.DeleteFunc(slices.Clone(s.list), func(other *History) bool { return other == h })
}

func (s *Histories) addLeftover(h *History) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.leftovers = append(s.leftovers, h)
}

func (s *Histories) takeLeftovers() (list []*History) {
	s.mu.Lock()
	defer s.mu.Unlock()
	list, s.leftovers = s.leftovers, nil
	return list
}

// Load finds the chains, without opening them.
func (s *Histories) Load() error {
	dir, err := s.disk.Dir.OpenDir(SnapshotsDir)
	if errors.Is(err, block.ErrNotFound) {
		return nil
	}
	if err != nil {
		return err
	}
	defer dir.Close()
	entries, err := dir.ReadDir()
	for _, e := range entries {
		if id, ok := index.ParseChainID(e.Name); ok && e.Dir {
			s.found(id)
		} else {
			s.disk.Log.Warn("ignoring an unknown file in the snapshots directory", "disk_id", s.disk.Name, "name", e.Name)
		}
	}
	return errors.Join(err, dir.Sync())
}

// vacant returns a source's chain that any image of it can be the base of, or nil. If create is
// set, it starts one instead. Called with the source's joining turn held.
func (s *Histories) vacant(source block.VolumeID, create bool) *History {
	for _, h := range s.Of(source) {
		if !h.Retired.Exists.Load() && h.Open() == nil && !h.Chain.UsesBase() {
			return h
		}
	}
	if create {
		return s.create(source)
	}
	return nil
}

// historyFor returns the chain that an arriving snapshot should join.
func (s *Histories) historyFor(source block.VolumeID, live func() (*History, error)) (*History, error) {
	if h, err := live(); h != nil || err != nil {
		return h, err
	}
	for _, h := range slices.Backward(s.Of(source)) {
		if h.Open() == nil && h.CheckBase() == nil {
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

// AdjustBallast restores the ballast, or frees it after the last chain.
func (s *Histories) AdjustBallast() error {
	if s.disk.Upgrading.Load() {
		s.disk.Upgrading.Store(slices.ContainsFunc(s.All(), (*History).mayReshare))
	}
	s.disk.KeepBallast(len(s.All()) > 0)
	return nil
}

// FoundRetired reports whether a name in the volumes directory is that of a retired base, and
// records it. The disk's open calls it.
func (s *Histories) FoundRetired(name string) bool {
	id, ok := index.ParseChainID(strings.TrimPrefix(name, RetiredPrefix))
	if ok = ok && name == RetiredPrefix+id.String(); ok {
		s.found(id).Retired.Exists.Store(true)
	}
	return ok
}

// Borrowers returns the volumes of the layers in the open chains. Their images may open a base.
func (s *Histories) Borrowers() map[block.VolumeID]bool {
	ids := map[block.VolumeID]bool{}
	for _, h := range s.All() {
		if h.isOpen() {
			for _, l := range h.Chain.Layers() {
				ids[l.Volume] = true
			}
		}
	}
	return ids
}

// Close syncs and closes the retired bases, and closes the chains. All other images must be closed.
func (s *Histories) Close() (err error) {
	for _, h := range s.All() {
		err = errors.Join(err, h.Retired.Owner.WhileClosed(true, func() error { return nil }))
	}
	for _, h := range s.All() {
		if h.isOpen() {
			h.Chain.Close()
		}
	}
	return err
}
