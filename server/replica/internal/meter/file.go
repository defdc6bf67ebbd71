package meter

import (
	"math/bits"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/internal/usage"
)

const (
	// cheapScan is the most extents of a family that is scanned after every change.
	cheapScan = 16384
	// A larger family is scanned when one part in so many of a file has changed.
	driftParts = 100
	// extentBytes is the least that each extent of the family adds to a file's size for that rule.
	extentBytes = 4096
	// A smaller change waits one pass for so many extents of the family.
	extentsPerPass = 128
)

// file is what a Meter remembers about a data file or a log.
type file struct {
	usage.File
	log           bool
	written       int64 // Disk.ImageWritten in the last pass
	drift         int64 // bytes changed since the last scan began
	driftAge      int   // passes in which drift was not zero
	depth         int   // the newest Layers that the last scan and the running one depend on
	scanCost      int   // extents and records of the family in the last scan
	familySize    int   // on this disk
	seen, grouped int   // the last pass that found the file, and that found its family
	changed       int   // the last pass with a change that deserves a scan
	due           bool  // it needs a scan that starts from now on
	scanning      bool
	reflinked     int64                     // bytes in the last scan
	reshared      bool                      // they have changed, and the family's logs have yet to learn that
	watch         reflinkWatch              // of a log
	tallies       map[block.VolumeID]*tally // from the last scan; nil: not measured
}

// observe records a file's state, and reports whether it has changed enough for a scan.
func (f *file) observe(now usage.File, written int64) bool {
	old := f.File
	entries, reshaped := compareLayers(old.Layers, now.Layers, max(1, f.depth))
	changed := entries*block.ChecksumBlock + f.watch.change
	if f.File, f.watch.change = now, 0; f.drift > 0 {
		f.driftAge++
	}
	due := reshaped || now.Account != old.Account || now.Edits != old.Edits || now.Inode != old.Inode ||
		f.scanCost > cheapScan && f.driftAge > f.scanCost/extentsPerPass
	if changed == 0 && (f.log || now.Info == old.Info) {
		return due
	}
	grown := now.Allocated - old.Allocated
	f.drift += max(written-f.written, grown, -grown, changed)
	f.written = written
	size := max(now.Allocated, int64(f.scanCost)*extentBytes)
	return due || f.scanCost <= cheapScan || f.drift >= size/driftParts
}

// compareLayers returns the new entries of some of the newest layers, unless their shapes differ.
func compareLayers(old, now []usage.Layer, depth int) (entries int64, reshaped bool) {
	old, now = old[max(0, len(old)-depth):], now[max(0, len(now)-depth):]
	if len(old) != len(now) {
		return 0, true
	}
	for n, l := range now {
		if l.Shape != old[n].Shape || l.Entries < old[n].Entries {
			return 0, true
		}
		entries += l.Entries - old[n].Entries
	}
	return entries, false
}

// needsScan reports whether to scan a file that has looked the same for so many passes. One more
// scan follows the last change of a data file, because timestamps are coarse and are set before the
// data is written. Unexplained results are checked at doubling intervals.
func (f *file) needsScan(quiet int) bool {
	unexplained := f.tallies == nil && !f.scanning
	for _, t := range f.tallies {
		unexplained = unexplained || t.sharedElsewhere
	}
	return quiet == 0 || quiet == 1 && !f.log || unexplained && bits.OnesCount(uint(quiet)) == 1
}

// reflinkWatch is the job that notices when clones begin or cease to share blocks of a log. Neither
// changes the log's file or its index.
type reflinkWatch struct {
	log       *file
	bytes     int64 // shared at the last look
	change    int64 // that no pass has observed yet
	extents   int   // of the log at the last look
	waited    int   // passes since then
	queued    bool
	suspected bool // a relative's reflinks may have changed since the last look
}

// due is called once in a pass. A shared log stays under watch, because the file system frees a
// deleted clone at some later time.
func (w *reflinkWatch) due(layers int) bool {
	if w.waited++; w.queued || !w.suspected && w.bytes == 0 || w.waited <= (w.extents+layers)/extentsPerPass {
		return false
	}
	w.queued, w.suspected, w.waited = true, false, 0
	return true
}

func (w *reflinkWatch) step(Disk) (done bool) {
	if now, err := w.log.Reflinks(); err == nil {
		w.change += max(now.Bytes-w.bytes, w.bytes-now.Bytes)
		w.bytes, w.extents = now.Bytes, now.Cost
	}
	w.queued = false
	return true
}

// chain is what a Meter remembers about a chain of logged snapshots. It is the job that scans its logs,
// one at a time, so that a long chain takes no more turns or memory than a short one.
type chain struct {
	usage.Chain
	seen   int // the last pass that found it
	jobs   []job
	sizes  map[usage.LayerID]size
	sizing bool
}

// size is the data of a snapshot in some state.
type size struct {
	bytes int64
	usage.Shape
	based bool // the chain had a base
}

func (c *chain) step(d Disk) (done bool) {
	if c.jobs[0].step(d) {
		c.jobs[0], c.jobs = nil, c.jobs[1:]
	}
	return len(c.jobs) == 0
}

// outdated returns a job for the snapshots that have changed since they were sized, or nil.
func (c *chain) outdated() *sizing {
	if c.sizing {
		return nil
	}
	s := &sizing{chain: c, layers: c.Layers, based: c.Base != nil, bytes: map[usage.LayerID]int64{}}
	for _, l := range c.Layers {
		if old, ok := c.sizes[l.ID]; !l.Proxy && (!ok || old.Edits != l.Edits || old.based != s.based) {
			s.bytes[l.ID] = 0
		}
	}
	if c.sizing = len(s.bytes) > 0; !c.sizing {
		return nil
	}
	return s
}

// used returns the data of a snapshot, given the space of all files that it may read. The result is
// an upper bound for extents that have not been sized.
func (c *chain) used(l usage.Layer, readable int64) (bytes int64, sized bool) {
	known, sized := c.sizes[l.ID]
	return min(known.bytes+max(0, l.Span-known.Span), l.Span, readable), sized
}

// sizing is the job that counts the data of some snapshots of a chain.
type sizing struct {
	chain  *chain
	layers []usage.Layer // at its start, like based
	based  bool
	bytes  map[usage.LayerID]int64
	off    int64
}

func (s *sizing) step(Disk) (done bool) {
	c := s.chain
	next, err := c.AddSizes(s.bytes, s.off)
	switch s.off = next; {
	case err != nil || s.based != (c.Base != nil): // the next pass starts over
	case next < usage.End:
		return false
	default:
		s.finish()
	}
	c.sizing = false
	return true
}

func (s *sizing) finish() {
	sizes := make(map[usage.LayerID]size, len(s.layers))
	for _, l := range s.layers {
		if bytes, ok := s.bytes[l.ID]; ok {
			sizes[l.ID] = size{bytes, l.Shape, s.based}
		} else if !l.Proxy {
			sizes[l.ID] = s.chain.sizes[l.ID]
		}
	}
	s.chain.sizes = sizes
}
