// Package meter measures the space of a disk's images, taking into account the blocks that they
// share. See "Measuring space" in server/replica/DESIGN.md.
package meter

import (
	"errors"
	"maps"
	"math/bits"
	"time"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/vfs"
)

const (
	// cheapScan is the most extents of a family that is scanned after every change.
	cheapScan = 16384
	// A larger family is scanned when one part in so many of an image has changed.
	driftParts = 100
	// extentBytes is the least that each extent of the family adds to an image's size for that rule.
	extentBytes = 4096
	// A smaller change waits one pass for so many extents of the family.
	extentsPerPass = 128
)

// Disk is the part of image.Disk that a Meter reads.
type Disk interface {
	Images() []block.VolumeID
	StatImage(block.VolumeID) (vfs.Info, error)
	ImageExtents(id block.VolumeID, dst []vfs.Extent, off int64) (int, error)
	ImageWritten(block.VolumeID) int64
	Reflink() bool
}

// Meter measures one disk, in repeated passes. It is not safe for concurrent use.
type Meter struct {
	runSize   int64
	relatives func(block.VolumeID) []block.VolumeID
	images    map[block.VolumeID]*image
	scans     []*scan // unfinished; they take turns
	pass      int
}

// image is what a Meter remembers about one image.
type image struct {
	id            block.VolumeID
	file          vfs.Info
	written       int64 // Disk.ImageWritten in the last pass
	drift         int64 // bytes changed since the last scan began
	driftAge      int   // passes in which drift was not zero
	scanCost      int   // extents of the family in the last scan
	familySize    int   // on this disk
	seen, grouped int   // the last pass that found the image, and that found its family
	changed       int   // the last pass with a change that deserves a scan
	due           bool  // it needs a scan that starts from now on
	scanning      bool
	tally         *tally // from the last scan; nil: not measured
	space         *Space // computed from tally and file; nil after either changed
}

// New returns a Meter. relatives lists all volumes that may share blocks with a volume.
func New(g block.Geometry, relatives func(block.VolumeID) []block.VolumeID) *Meter {
	return &Meter{runSize: g.ExtentSize * block.ExtentsPerRun, relatives: relatives, images: map[block.VolumeID]*image{}}
}

// Measure makes one pass. It returns the allocated bytes of every image, and the Space of those
// that have been scanned. Scans get the budget, or as long as the rest of the pass took if that is
// longer, and continue in the next pass.
func (m *Meter) Measure(d Disk, budget time.Duration) (allocated map[block.VolumeID]int64, spaces map[block.VolumeID]*Space) {
	began := time.Now()
	m.pass++
	for _, img := range m.stat(d) {
		if img.grouped != m.pass {
			m.schedule(m.family(img))
		}
	}
	m.scanUntil(d, time.Now().Add(max(budget, time.Since(began))))
	allocated, spaces = make(map[block.VolumeID]int64, len(m.images)), make(map[block.VolumeID]*Space, len(m.images))
	for id, img := range m.images {
		allocated[id] = img.file.Allocated
		if img.tally == nil {
			continue
		}
		if img.space == nil {
			img.space = img.tally.space(img.file.Allocated)
		}
		spaces[id] = img.space
	}
	return allocated, spaces
}

// stat updates the set of images and notes which have changed. It returns them in the disk's order.
func (m *Meter) stat(d Disk) (found []*image) {
	for _, id := range d.Images() {
		file, err := d.StatImage(id)
		if err != nil {
			continue // it was deleted meanwhile, or is damaged
		}
		img := m.images[id]
		if img == nil {
			img = &image{id: id}
			m.images[id] = img
		}
		if img.observe(file, d.ImageWritten(id)) {
			img.changed = m.pass
		}
		img.seen, found = m.pass, append(found, img)
	}
	maps.DeleteFunc(m.images, func(_ block.VolumeID, img *image) bool { return img.seen != m.pass })
	return found
}

// observe records an image's state, and reports whether it has changed enough for a scan.
func (img *image) observe(file vfs.Info, written int64) bool {
	old := img.file
	if img.drift > 0 {
		img.driftAge++
	}
	overdue := img.scanCost > cheapScan && img.driftAge > img.scanCost/extentsPerPass
	if file == old {
		return overdue
	}
	grown := file.Allocated - old.Allocated
	img.drift += max(written-img.written, grown, -grown)
	img.file, img.written, img.space = file, written, nil
	size := max(file.Allocated, int64(img.scanCost)*extentBytes)
	return overdue || img.scanCost <= cheapScan || file.Inode != old.Inode || img.drift >= size/driftParts
}

// family returns an image and its relatives on this disk.
func (m *Meter) family(first *image) []*image {
	first.grouped = m.pass
	family := []*image{first}
	for _, id := range m.relatives(first.id) {
		if img := m.images[id]; img != nil && img.grouped != m.pass {
			img.grouped, family = m.pass, append(family, img)
		}
	}
	return family
}

// schedule queues a scan of a family that may have changed. A running scan is never restarted, or a
// large and busy family would never be measured.
func (m *Meter) schedule(family []*image) {
	due, scanning := false, false
	for _, img := range family {
		if img.familySize != len(family) {
			img.familySize, img.changed = len(family), m.pass
		}
		img.due = img.due || img.needsScan(m.pass-img.changed)
		due, scanning = due || img.due, scanning || img.scanning
	}
	if !due || scanning {
		return
	}
	s := &scan{runSize: m.runSize}
	for _, img := range family {
		img.due, img.scanning, img.drift, img.driftAge = false, true, 0, 0
		s.cursors = append(s.cursors, &cursor{image: img, tally: &tally{}})
	}
	m.scans = append(m.scans, s)
}

// needsScan reports whether to scan an image that has looked the same for so many passes. One more
// scan follows the last change, because timestamps are coarse and are set before the data is
// written. Unexplained results are checked at doubling intervals.
func (img *image) needsScan(quiet int) bool {
	unexplained := img.tally == nil || img.tally.sharedElsewhere
	return quiet <= 1 || unexplained && bits.OnesCount(uint(quiet)) == 1
}

// scanUntil works on the queued scans. One that the deadline interrupts goes last, so that a large
// family does not hold up the others.
func (m *Meter) scanUntil(d Disk, deadline time.Time) {
	for late := false; len(m.scans) > 0 && !late; {
		s := m.scans[0]
		done, err := s.step(d)
		late = !time.Now().Before(deadline)
		switch {
		case done || err != nil:
			s.finish(d, err)
		case late:
			m.scans = append(m.scans, s)
		default:
			continue
		}
		m.scans[0], m.scans = nil, m.scans[1:]
	}
}

// finish gives the images the results of a scan that ended with err.
func (s *scan) finish(d Disk, err error) {
	for _, c := range s.cursors {
		img := c.image
		img.scanning, img.space, img.scanCost = false, nil, s.extents
		switch {
		case err == nil:
			img.tally = c.tally
		case errors.Is(err, block.ErrUnsupported) && (len(s.cursors) == 1 || !d.Reflink()):
			img.tally = &tally{} // it can share nothing, so all its space is exclusive
		default:
			img.tally = nil
		}
	}
}
