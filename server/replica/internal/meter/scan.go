package meter

import (
	"cmp"
	"errors"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/internal/usage"
	"github.com/gabion-storage/gabion/server/vfs"
)

// batchExtents bounds the extents of one image that a scan holds in memory.
const batchExtents = 128

// scan reads the extent maps of a family side by side. Images share a block only at the same
// offset, so it can account for one window of offsets at a time and then forget it.
type scan struct {
	groupSize int64
	cursors   []*cursor
	cost      int    // extents and records read so far
	edges     []edge // of the current window
}

// cursor is a scan's position in one file.
type cursor struct {
	file    *file
	tallies map[block.VolumeID]*tally
	pieces  []usage.Piece // not counted yet
	known   int64         // the map was read up to this offset
	depth   int
	shared  usage.Reflinks // of a data file, only the bytes so far
}

// edge is the start or the end of a shared extent, in physical addresses.
type edge struct {
	address int64
	starts  bool
	tally   *tally
}

func (s *scan) step(d Disk) (done bool) {
	done, err := s.advance(d)
	if !done && err == nil {
		return false
	}
	for _, c := range s.cursors {
		f := c.file
		f.reshared, f.reflinked = c.shared.Bytes != f.reflinked, c.shared.Bytes
		if f.scanning, f.scanCost, f.depth, f.tallies = false, s.cost, c.depth, c.tallies; err != nil {
			f.tallies = nil
		}
	}
	return true
}

// advance reads one batch of extents, or accounts for one window.
func (s *scan) advance(d Disk) (done bool, err error) {
	var start, end int64 = usage.End, usage.End
	for _, c := range s.cursors {
		if len(c.pieces) > 0 {
			start, end = min(start, c.pieces[0].Offset), min(end, c.known)
		} else if c.known < usage.End {
			return false, s.read(d, c)
		}
	}
	if start == usage.End {
		return true, nil
	}
	group := start / s.groupSize
	s.edges = s.edges[:0]
	for _, c := range s.cursors {
		s.count(c, block.GroupIndex(group), min(end, (group+1)*s.groupSize))
	}
	s.divideShared()
	return false, nil
}

func (s *scan) read(d Disk, c *cursor) error {
	b, err := c.read(d)
	// A deleted file has no more extents, and one that can share nothing needs no map.
	if errors.Is(err, block.ErrNotFound) || errors.Is(err, block.ErrUnsupported) && (len(s.cursors) == 1 || !d.Reflink()) {
		b, err = usage.Batch{Next: usage.End}, nil
	}
	c.pieces, c.known, c.depth = b.Pieces, b.Next, max(c.depth, b.Depth)
	s.cost, c.file.depth = s.cost+b.Cost, max(c.file.depth, b.Depth)
	return err
}

func (c *cursor) read(d Disk) (_ usage.Batch, err error) {
	f := c.file
	if f.log && c.known == 0 {
		if c.shared, err = f.Reflinks(); err != nil {
			return usage.Batch{}, err
		}
		f.watch.bytes, f.watch.extents = c.shared.Bytes, c.shared.Cost
	}
	if f.Map != nil {
		return f.Map(c.known, c.shared)
	}
	extents := make([]vfs.Extent, batchExtents)
	n, err := d.ImageExtents(f.Owner, extents, c.known)
	b := usage.Batch{Pieces: make([]usage.Piece, n), Next: usage.End, Cost: n}
	for i, e := range extents[:n] {
		b.Pieces[i] = usage.Piece{Extent: e, Owner: f.Owner, Sole: true}
	}
	if n == batchExtents {
		b.Next = extents[n-1].Offset + extents[n-1].Length
	}
	return b, err
}

// count consumes a file's pieces up to end, which lie in one extent group. It leaves the reflinked
// ones to divideShared.
func (s *scan) count(c *cursor, group block.GroupIndex, end int64) {
	for len(c.pieces) > 0 && c.pieces[0].Offset < end {
		e := &c.pieces[0]
		t, n := c.tallies[e.Owner], min(e.Length, end-e.Offset)
		if t == nil {
			t = new(tally)
			c.tallies[e.Owner] = t
		}
		t.enter(group)
		t.mapped += n
		switch {
		case e.Shared && c.file.log: // the data files that share it are charged
			t.Pinned += n
		case e.Shared:
			c.shared.Bytes += n
			s.edges = append(s.edges, edge{e.Physical, true, t}, edge{e.Physical + n, false, t})
		default:
			t.Unshared += n
			if t.charge(n); e.Sole {
				t.Exclusive += n
			}
		}
		if e.Offset, e.Physical, e.Length = e.Offset+n, e.Physical+n, e.Length-n; e.Length == 0 {
			c.pieces = c.pieces[1:]
		}
	}
}

// divideShared charges each shared byte of the window in equal parts to the images that have it.
func (s *scan) divideShared() {
	slices.SortFunc(s.edges, func(a, b edge) int { return cmp.Compare(a.address, b.address) })
	// share is the charge of an image that had every byte up to address. An extent costs the
	// difference between its two edges, and takes over what the divisions have left.
	var address, owners, share, remainder int64
	for _, e := range s.edges {
		if n := e.address - address; owners > 0 && n > 0 {
			share, remainder = share+n/owners, remainder+n%owners
			e.tally.sharedElsewhere = e.tally.sharedElsewhere || owners == 1
		}
		address = e.address
		if e.starts {
			e.tally.charge(-share)
			owners++
		} else {
			e.tally.charge(share + remainder)
			owners, remainder = owners-1, 0
		}
	}
}
