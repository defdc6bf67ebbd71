package meter

import (
	"maps"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
)

// image collects the figures of one image in a pass.
type image struct {
	shares     map[*file]share
	used       int64
	exists     bool // otherwise only an outdated scan names it
	logged     bool
	unmeasured bool
	space      *Space
}

type images map[block.VolumeID]*image

func (s images) of(id block.VolumeID) *image {
	if s[id] == nil {
		s[id] = &image{shares: map[*file]share{}}
	}
	return s[id]
}

// addFile divides a file's present size among the images. Its owner takes any change since the scan.
func (s images) addFile(f *file) {
	own := share{tally: f.tallies[f.Owner], allocated: f.Allocated, proxy: f.Proxy}
	for id, t := range f.tallies {
		if id != f.Owner {
			s.of(id).shares[f] = share{tally: t, allocated: t.mapped}
			own.allocated = max(0, own.allocated-t.mapped)
		}
	}
	img := s.of(f.Owner)
	if img.shares[f] = own; f.Proxy {
		return
	}
	if img.exists, img.unmeasured = true, img.unmeasured || f.tallies == nil; !f.log {
		img.used = own.allocated
	}
}

// addChain gives the snapshots their sizes. base may be nil.
func (s images) addChain(c *chain, base *file) {
	var readable int64
	if base != nil {
		readable = base.Allocated
	}
	for n, l := range slices.Backward(c.Layers) {
		if readable += c.Logs[n].Allocated; !l.Proxy {
			used, sized := c.used(l, readable)
			img := s.of(l.Owner)
			img.used, img.logged = max(img.used, used), true
			img.unmeasured = img.unmeasured || !sized || base != nil && base.tallies == nil
		}
	}
}

// report returns the results of Measure. An image whose shares have not changed keeps its Space.
func (m *Meter) report() (used map[block.VolumeID]int64, spaces map[block.VolumeID]*Space) {
	all := make(images, len(m.images))
	for _, f := range m.files {
		all.addFile(f)
	}
	for _, c := range m.chains {
		var base *file
		if c.Base != nil {
			base = m.files[c.Base.Name]
		}
		all.addChain(c, base)
	}
	used, spaces = make(map[block.VolumeID]int64, len(all)), make(map[block.VolumeID]*Space, len(all))
	for id, img := range all {
		if !img.exists {
			continue
		}
		if used[id] = img.used; img.unmeasured {
			continue
		}
		if old := m.images[id]; old != nil && old.space != nil && maps.Equal(old.shares, img.shares) {
			img.space = old.space
		} else {
			img.space = spaceOf(maps.Values(img.shares))
			img.space.Logged = img.logged
		}
		used[id], spaces[id] = max(img.used, img.space.Charged), img.space
	}
	m.images = all
	return used, spaces
}
