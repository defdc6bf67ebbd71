package meter

import (
	"iter"
	"maps"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
)

// maxGroups bounds the extent groups that a Space lists, and so its size in a heartbeat.
const maxGroups = 4096

// Space is the space of one image, in bytes. It is immutable.
type Space struct {
	Exclusive int64 // in blocks that no other image shares
	Charged   int64 // Exclusive, plus a part of the blocks that it shares with relatives
	// ExtentGroups divides Charged among the extent groups with data, in ascending order. It is empty if
	// they are unknown or too many.
	ExtentGroups []GroupSpace
	// Logged means that it is not charged for blocks that its source or a newer snapshot has.
	Logged bool
	// Pinned is in blocks of its logs that other files share. Those are charged, but cannot free them.
	Pinned int64
	// Unshared is the part of Charged that a scan found without reflinks. Logged snapshots may read it.
	Unshared int64
}

// GroupSpace is the part of an image's charge that lies in one extent group.
type GroupSpace struct {
	ExtentGroup block.GroupIndex
	Charged     int64
}

// Equal reports whether two Spaces, which may be nil, have the same figures.
func (s *Space) Equal(o *Space) bool {
	return s == o || s != nil && o != nil && s.Exclusive == o.Exclusive && s.Charged == o.Charged && s.Logged == o.Logged &&
		s.Pinned == o.Pinned && s.Unshared == o.Unshared && slices.Equal(s.ExtentGroups, o.ExtentGroups)
}

// tally is what a scan found in a file for one image. Its ExtentGroups end with the first beyond
// maxGroups.
type tally struct {
	Space
	mapped int64 // shared or not
	// The family shares blocks with another file, such as a deleted image or an unfinished clone.
	// That can end without a change to any image.
	sharedElsewhere bool
}

// enter makes group the extent group that charge adds to.
func (t *tally) enter(group block.GroupIndex) {
	if n := len(t.ExtentGroups); n == 0 || n <= maxGroups && t.ExtentGroups[n-1].ExtentGroup != group {
		t.ExtentGroups = append(t.ExtentGroups, GroupSpace{ExtentGroup: group})
	}
}

func (t *tally) charge(bytes int64) {
	t.Charged += bytes
	t.ExtentGroups[len(t.ExtentGroups)-1].Charged += bytes
}

// share is an image's part of a file.
type share struct {
	tally     *tally // nil if no scan has found anything
	allocated int64  // by now
	proxy     bool   // the file is not the image's own
}

// spaceOf adds up an image's shares. Bytes of its own files that their maps lacked are exclusive:
// copy-on-write reservations, indexes, journals, and writes since the scan.
func spaceOf(shares iter.Seq[share]) *Space {
	s, groups, scanned := new(Space), map[block.GroupIndex]int64{}, int64(0)
	for part := range shares {
		var t tally
		if part.tally != nil {
			t = *part.tally
		}
		unmapped := max(0, part.allocated-t.mapped)
		if !part.proxy {
			t.Exclusive += unmapped
		}
		s.Exclusive += min(t.Exclusive, part.allocated)
		s.Charged += min(t.Charged+unmapped, part.allocated)
		s.Pinned += t.Pinned
		s.Unshared += min(t.Unshared, part.allocated)
		scanned += t.Charged
		for _, r := range t.ExtentGroups {
			groups[r.ExtentGroup] += r.Charged
		}
	}
	if len(groups) > maxGroups || scanned == 0 {
		return s
	}
	s.ExtentGroups = make([]GroupSpace, len(groups))
	for i, group := range slices.Sorted(maps.Keys(groups)) {
		s.ExtentGroups[i] = GroupSpace{group, groups[group]}
	}
	scale, left := float64(s.Charged)/float64(scanned), s.Charged
	for i, r := range s.ExtentGroups {
		s.ExtentGroups[i].Charged = min(left, int64(float64(r.Charged)*scale))
		left -= s.ExtentGroups[i].Charged
	}
	s.ExtentGroups[0].Charged += left
	return s
}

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
