package copying

import (
	"errors"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/image/internal/datafile"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/snapshot"
	"github.com/gabion-storage/gabion/server/vfs"
)

// donor is a file with blocks of a relative. A fill trusts only their content, so it needs none of
// the relative's locks, whose holders may be waiting for the fill.
type donor struct {
	vfs.File
	shift int64          // from the volume's offsets to the file's
	lacks block.BlockSet // of the fill's range
}

// ReadAt takes an offset in the volume.
func (d donor) ReadAt(p []byte, off int64) (int, error) { return d.File.ReadAt(p, off+d.shift) }

func (d donor) reflink(dst vfs.File, off, end int64) error {
	if d.shift != 0 {
		return dst.CloneRange(d.File, off+d.shift, off, end-off)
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

// awaitDonors calls open, and adds its duration to waited. It gives up at relativesWait. The file
// system then continues to load the extent map, for later calls.
func awaitDonors(waited *time.Duration, open func() []donor) []donor {
	began := time.Now()
	defer func() { *waited += time.Since(began) }()
	var donors []donor
	if !device.CallWithin(relativesWait-*waited, func() { donors = open() }, func() { closeDonors(donors) }) {
		return nil
	}
	return donors
}

// open returns the available files in which a relative has data in a range.
func (r relative) open(i *snapshot.SourceImage, span grid.Range) []donor {
	donors, err := openDonor(i.Disk, r.id.String(), span)
	if !errors.Is(err, block.ErrNotFound) {
		return donors
	}
	if l, ok := r.chains.find(r.id); ok && !r.chains.skips(r.id, i) {
		return r.chains.open(l, span)
	}
	return nil
}

// openDonor returns the head.img in a directory, unless it has no data in a range.
func openDonor(d *device.Device, dir string, span grid.Range) ([]donor, error) {
	f, err := d.OpenFile(dir, datafile.FileName, d.DataFlag()|vfs.ReadOnly)
	if err != nil {
		return nil, err
	}
	if hole, err := datafile.IsHole(f, span.Off, span.Len()); hole || err != nil {
		return nil, errors.Join(err, f.Close())
	}
	return []donor{{File: f}}, nil
}

// chainSearch finds the donors of one fill's logged relatives, and returns each only once.
type chainSearch struct {
	histories *snapshot.Histories
	volumes   []block.VolumeID
	layers    map[block.VolumeID]snapshot.PlacedLayer // nil until the first find
	bases     []*snapshot.History
	stretches []chain.Stretch
	searched  int // relatives
}

// skips reports, without I/O, whether a relative is known to be a logged snapshot that a fill of i
// ignores. A base must not share with its own logs: the chain drops equal records instead. Other
// layers are limited in number, because each costs a lookup in all newer ones.
func (s *chainSearch) skips(id block.VolumeID, i *snapshot.SourceImage) bool {
	h := s.layers[id].History
	return h != nil && (h == i.BaseChain() || s.searched >= nearRelatives+provenRelatives+randomRelatives)
}

// find returns a relative's layer.
func (s *chainSearch) find(id block.VolumeID) (snapshot.PlacedLayer, bool) {
	if s.layers == nil {
		s.layers = map[block.VolumeID]snapshot.PlacedLayer{}
		for _, id := range s.volumes {
			s.layers[id] = snapshot.PlacedLayer{}
		}
		for _, h := range s.histories.All() {
			if h.Open() != nil {
				continue
			}
			for _, l := range h.Chain.Layers() {
				if _, related := s.layers[l.Volume]; related {
					s.layers[l.Volume] = snapshot.PlacedLayer{History: h, Layer: l}
				}
			}
		}
	}
	return s.layers[id], s.layers[id].Layer != nil
}

// open returns a layer's base and its long stretches.
func (s *chainSearch) open(l snapshot.PlacedLayer, span grid.Range) (donors []donor) {
	s.searched++
	h, pieces := l.History, l.Guess(span)
	if len(chain.Where(pieces, chain.Inherited)) > 0 && !slices.Contains(s.bases, h) {
		dir := h.ID.Source.String()
		if s.bases = append(s.bases, h); h.Retired.Exists.Load() {
			dir = h.Retired.Dir
		}
		donors, _ = openDonor(h.Disk, dir, span)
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
