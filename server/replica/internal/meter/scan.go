package meter

import (
	"cmp"
	"errors"
	"math"
	"slices"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/vfs"
)

// batchExtents bounds the extents of one image that a scan holds in memory.
const batchExtents = 128

// scan reads the extent maps of a family side by side. Images share a block only at the same
// offset, so it can account for one window of offsets at a time and then forget it.
type scan struct {
	runSize int64
	cursors []*cursor
	extents int    // read so far
	edges   []edge // of the current window
}

// cursor is a scan's position in one image.
type cursor struct {
	image   *image
	tally   *tally
	buffer  []vfs.Extent
	extents []vfs.Extent // the part of buffer that is not counted yet
	known   int64        // the map was read up to this offset; math.MaxInt64: to its end
}

// edge is the start or the end of a shared extent, in physical addresses.
type edge struct {
	address int64
	starts  bool
	tally   *tally
}

// step reads one batch of extents, or accounts for one window.
func (s *scan) step(d Disk) (done bool, err error) {
	start, end := int64(math.MaxInt64), int64(math.MaxInt64)
	for _, c := range s.cursors {
		if len(c.extents) > 0 {
			start, end = min(start, c.extents[0].Offset), min(end, c.known)
		} else if c.known != math.MaxInt64 {
			err := c.read(d)
			s.extents += len(c.extents)
			return false, err
		}
	}
	if start == math.MaxInt64 {
		return true, nil
	}
	run := start / s.runSize
	s.edges = s.edges[:0]
	for _, c := range s.cursors {
		s.count(c, block.RunIndex(run), min(end, (run+1)*s.runSize))
	}
	s.divideShared()
	return false, nil
}

func (c *cursor) read(d Disk) error {
	if c.buffer == nil {
		c.buffer = make([]vfs.Extent, batchExtents)
	}
	n, err := d.ImageExtents(c.image.id, c.buffer, c.known)
	if err != nil && !errors.Is(err, block.ErrNotFound) { // a deleted image has no more extents
		return err
	}
	c.extents, c.known = c.buffer[:n], math.MaxInt64
	if n == batchExtents {
		c.known = c.extents[n-1].Offset + c.extents[n-1].Length
	}
	return nil
}

// count consumes an image's extents up to end, which lie in one extent group. It leaves the shared
// ones to divideShared.
func (s *scan) count(c *cursor, run block.RunIndex, end int64) {
	for len(c.extents) > 0 && c.extents[0].Offset < end {
		e, t := &c.extents[0], c.tally
		n := min(e.Length, end-e.Offset)
		t.enter(run)
		t.mapped += n
		if e.Shared {
			s.edges = append(s.edges, edge{e.Physical, true, t}, edge{e.Physical + n, false, t})
		} else {
			t.Exclusive += n
			t.charge(n)
		}
		if e.Offset, e.Physical, e.Length = e.Offset+n, e.Physical+n, e.Length-n; e.Length == 0 {
			c.extents = c.extents[1:]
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
