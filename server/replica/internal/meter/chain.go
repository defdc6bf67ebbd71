package meter

import (
	"github.com/gabion-storage/gabion/server/internal/usage"
)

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
