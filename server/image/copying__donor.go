package image

import (
	"errors"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/vfs"
)

// donor is a file with blocks of a relative. A fill trusts only their content, so it needs none of the
// relative's locks, whose holders may be waiting for the fill.
type donor struct {
	vfs.File
	shift int64          // from the volume's offsets to the file's
	lacks block.BlockSet // of the fill's range
}

// ReadAt takes an offset in the volume.
func (d donor) ReadAt(p []byte, off int64) (int, error) { return d.File.ReadAt(p, off+d.shift) }

func (d donor) reflink(dst vfs.File, off, end int64) error {
	if d.shift != 0 {
		return vfs.CloneFrom(dst, d.File, off+d.shift, off, end-off)
	}
	_, _, err := reflinkBlocks(dst, d.File, off, end)
	return err
}

func closeDonors(list []donor) {
	for _, d := range list {
		_ = d.Close()
	}
}

// relativesWait is how long one MiB waits for the extent maps of relatives; see FRAGMENTS.md.
const relativesWait = 3 * time.Second

// awaitDonors calls open, and adds its duration to waited. It gives up at relativesWait. The file system
// then continues to load the extent map, for later calls.
func awaitDonors(waited *time.Duration, open func() []donor) []donor {
	began := time.Now()
	defer func() { *waited += time.Since(began) }()
	var donors []donor
	if !callWithin(relativesWait-*waited, func() { donors = open() }, func() { closeDonors(donors) }) {
		return nil
	}
	return donors
}

// open returns the available files in which a relative has data in a range.
func (r relative) open(i *sourceImage, span grid.Range) []donor {
	donors, err := openDonor(i.disk, r.id.String(), span)
	if !errors.Is(err, block.ErrNotFound) {
		return donors
	}
	if l, ok := r.chains.find(r.id); ok && !r.chains.skips(r.id, i) {
		return r.chains.open(l, span)
	}
	return nil
}

// openDonor returns the head.img in a directory, unless it has no data in a range.
func openDonor(d *device, dir string, span grid.Range) ([]donor, error) {
	f, err := d.openFile(dir, imageFile, d.dataFlag()|vfs.ReadOnly)
	if err != nil {
		return nil, err
	}
	if hole, err := isHole(f, span.Off, span.Len()); hole || err != nil {
		return nil, errors.Join(err, f.Close())
	}
	return []donor{{File: f}}, nil
}

// chainSearch finds the donors of one fill's logged relatives, and returns each only once.
type chainSearch struct {
	histories *histories
	volumes   []block.VolumeID
	layers    map[block.VolumeID]placedLayer // nil until the first find
	bases     []*history
	stretches []chain.Stretch
	searched  int // relatives
}

// skips reports, without I/O, whether a relative is known to be a logged snapshot that a fill of i
// ignores. A base must not share with its own logs: the chain drops equal records instead. Other
// layers are limited in number, because each costs a lookup in all newer ones.
func (s *chainSearch) skips(id block.VolumeID, i *sourceImage) bool {
	h := s.layers[id].history
	return h != nil && (h == i.baseChain() || s.searched >= nearRelatives+provenRelatives+randomRelatives)
}

// find returns a relative's layer.
func (s *chainSearch) find(id block.VolumeID) (placedLayer, bool) {
	if s.layers == nil {
		s.layers = map[block.VolumeID]placedLayer{}
		for _, id := range s.volumes {
			s.layers[id] = placedLayer{}
		}
		for _, h := range s.histories.all() {
			if h.open() != nil {
				continue
			}
			for _, l := range h.chain.Layers() {
				if _, related := s.layers[l.Volume]; related {
					s.layers[l.Volume] = placedLayer{h, l}
				}
			}
		}
	}
	return s.layers[id], s.layers[id].Layer != nil
}

// open returns a layer's base and its long stretches.
func (s *chainSearch) open(l placedLayer, span grid.Range) (donors []donor) {
	s.searched++
	h, pieces := l.history, l.Guess(span)
	if len(chain.Where(pieces, chain.Inherited)) > 0 && !slices.Contains(s.bases, h) {
		dir := h.id.source.String()
		if s.bases = append(s.bases, h); h.retired.exists.Load() {
			dir = h.retired.dir
		}
		donors, _ = openDonor(h.disk, dir, span)
	}
	for _, stretch := range chain.Stretches(pieces) {
		if stretch.Len() < chain.MinShared || slices.Contains(s.stretches, stretch) {
			continue
		}
		s.stretches = append(s.stretches, stretch)
		if f, err := stretch.Open(); err == nil {
			has := block.BlocksBetween(stretch.Off-span.Off, stretch.End-span.Off)
			donors = append(donors, donor{f, stretch.Slot - stretch.Off, block.BlocksBetween(0, span.Len()).Without(has)})
		}
	}
	return donors
}
