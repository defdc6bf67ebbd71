package copying

import (
	"cmp"
	"errors"
	"io"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/image/internal/datafile"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/snapshot"
	"github.com/gabion-storage/gabion/server/image/internal/volume"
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

// readGap is the longest gap, in bytes, that a comparison reads through to save a request.
const readGap = 64 << 10

// wantedContent is what a range of at most block.MaxFill bytes should hold. Fills and clones look
// for it in other files. Positions are relative to off.
type wantedContent struct {
	disk   *device.Device
	off    int64
	wanted func(at int64, p []byte) bool // reports whether p is the right content for a block
}

// in returns those of the given blocks that have the right content in a file, and passes each to
// found, unless that is nil. A block that cannot be read does not match.
func (c wantedContent) in(f vfs.File, among block.BlockSet, found func(at int64, p []byte)) (equal block.BlockSet) {
	buf := c.disk.Digests.Get()
	defer c.disk.Digests.Put(buf)
	for start, end := range among.Spans(readGap) {
		n, err := f.ReadAt((*buf)[start:end], c.off+start)
		if err != nil && !errors.Is(err, io.EOF) { // a relative may be smaller
			c.disk.NoteReadError(err)
			continue
		}
		for at := start; at+block.FillBlock <= start+int64(n); at += block.FillBlock {
			if p := (*buf)[at : at+block.FillBlock]; among.Has(at) && c.wanted(at, p) {
				if equal.Add(at); found != nil {
					found(at, p)
				}
			}
		}
	}
	return equal
}

// reflink shares blocks of source with dst, as far as the file system can. The caller must read
// them back: the source may have changed since it was compared, or its cached pages may never have
// reached the device.
func (c wantedContent) reflink(dst vfs.File, source donor, blocks block.BlockSet) error {
	if blocks.Empty() {
		return nil
	}
	fits := c.disk.Space.Take(grid.Grain) // for the file system's extent maps
	defer c.disk.Space.Give(grid.Grain, fits)
	if !fits {
		return nil
	}
	for start, end := range blocks.Ranges() {
		err := source.reflink(dst, c.off+start, c.off+end)
		if err == nil {
			continue
		}
		// The cause may be a failed write-back of the source, even for ErrNoSpace. The kernel will
		// not report that again to an image that is opened later.
		if syncErr := source.Datasync(); syncErr != nil || errors.Is(err, block.ErrIO) {
			return c.disk.Fail(errors.Join(err, syncErr))
		}
		break
	}
	return nil
}

// The number of relatives that one fill reads, however large the family is; see CLONES.md.
const (
	nearRelatives   = 8 // the first in the caller's order
	provenRelatives = 4 // the distant ones that most recently had blocks which the near ones lacked
	randomRelatives = 4 // other distant ones, to discover such relatives
)

// sharing coordinates the fills of related volumes on one disk.
type sharing struct {
	searches atomic.Uint64 // counts the fills that went beyond the near relatives

	mu     sync.Mutex
	claims []*claim // in order of arrival
}

// claim is a range that a fill has locked or is waiting for.
type claim struct {
	volume   block.VolumeID
	off, end int64
	released chan struct{}
}

// lock waits for the earlier fills of relatives that overlap a range. Without it, two relatives
// could each miss a block in the other, and both write it.
func (s *sharing) lock(volume block.VolumeID, relatives []block.VolumeID, off, length int64) (unlock func()) {
	own := &claim{volume: volume, off: off, end: off + length, released: make(chan struct{})}
	s.mu.Lock()
	earlier := slices.Clone(s.claims)
	s.claims = append(s.claims, own)
	s.mu.Unlock()
	for _, c := range earlier {
		if c.off < own.end && own.off < c.end && slices.Contains(relatives, c.volume) {
			<-c.released
		}
	}
	return func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.claims = slices.DeleteFunc(s.claims, func(c *claim) bool { return c == own })
		close(own.released)
	}
}

// relative is a related volume that has an image on this disk.
type relative struct {
	id     block.VolumeID
	entry  *volume.Entry
	proven uint64       // the entry's when the fill began
	chains *chainSearch // shared by the relatives of one fill
}

// relativesHere returns those of the volumes that are on this disk, in the same order.
func (s *Shared) relativesHere(images volume.Catalog, ids []block.VolumeID) (here []relative) {
	chains := &chainSearch{histories: s.Histories, volumes: ids}
	for _, id := range ids {
		if e := images.Existing(id); e != nil {
			here = append(here, relative{id: id, entry: e, proven: e.Proven.Load(), chains: chains})
		}
	}
	return here
}

// share reflinks as many of the missing blocks as it finds in relatives.
func (s *filling) share(ids []block.VolumeID) error {
	distant, err := s.search(s.shared.relativesHere(s.image.Images, ids), nearRelatives, func(relative) {})
	if err != nil || s.missing.Empty() || len(distant) == 0 {
		return err
	}
	now := s.shared.sharing.searches.Add(1)
	remember := func(r relative) { r.entry.Proven.Store(now) }
	slices.SortStableFunc(distant, func(a, b relative) int { return cmp.Compare(b.proven, a.proven) })
	if distant, err = s.search(distant, provenRelatives, remember); err != nil {
		return err
	}
	random := rand.New(rand.NewPCG(now, 0)) // repeatable, for the simulator
	random.Shuffle(len(distant), func(a, b int) { distant[a], distant[b] = distant[b], distant[a] })
	_, err = s.search(distant, randomRelatives, remember)
	return err
}

// search takes missing blocks from the first limit relatives that have data in the range, and calls
// found for each that supplied any. It returns the relatives that it did not reach.
func (s *filling) search(list []relative, limit int, found func(relative)) (rest []relative, err error) {
	for ; len(list) > 0 && limit > 0 && !s.missing.Empty() && s.waited < relativesWait; list = list[1:] {
		if list[0].chains.skips(list[0].id, s.image) {
			continue
		}
		r, i, span := list[0], s.image, grid.WholeBlocks(s.Offset, s.Length)
		donors := awaitDonors(&s.waited, func() []donor { return r.open(i, span) })
		if len(donors) == 0 {
			continue
		}
		limit--
		before := s.missing
		for n := 0; err == nil && n < len(donors); n++ {
			err = s.reflink(donors[n], s.content().in(donors[n], s.missing.Without(donors[n].lacks), nil))
		}
		closeDonors(donors)
		if err != nil {
			return nil, err
		}
		if s.missing != before {
			s.image.Entry.Reflinks.Add(1)
			list[0].entry.NoteReflinkIn(span)
			if h := list[0].chains.layers[list[0].id].History; h != nil {
				s.image.Images.EntryFor(h.ID.Source).NoteReflinkIn(span)
			}
			found(list[0])
		}
	}
	return list, nil
}

// reflink shares blocks of source with the image, and verifies the result. Blocks that turn out
// wrong are punched out and stay missing.
func (s *filling) reflink(source donor, blocks block.BlockSet) error {
	if err := s.content().reflink(s.image.Data.Raw, source, blocks); err != nil {
		return err
	}
	verified := s.matching(blocks)
	s.missing = s.missing.Without(verified)
	return s.punch(blocks.Without(verified))
}
