package planner

import (
	"cmp"
	"maps"
	"math"
	"slices"

	"github.com/gabion-storage/gabion/raft/metapb"
)

// footprint is the bytes that some data takes on a disk with reflinks, and on one without.
type footprint struct{ shared, unshared int64 }

func (f *footprint) add(o footprint) {
	f.shared += o.shared
	f.unshared += o.unshared
}

// size is the footprint on a target, which may be nil.
func (f footprint) size(to *disk) int64 {
	if to == nil || to.reflink {
		return f.shared
	}
	return f.unshared
}

// sharesOn reports whether the family's volumes store their common blocks once on disks of a class.
func (f *family) sharesOn(c class) bool { return c.reflink || !f.needsReflink }

// group is one extent group of all volumes of a job.
type group struct {
	index uint32
	footprint
}

// estimate is the size of a job.
type estimate struct {
	footprint
	groups  []group // ascending
	charged []int64 // to each volume, in the order of the parts
	growth  int64   // what restores will add to these groups, wherever they are then
	guessed bool    // an image is unreported, or may share blocks and is unmeasured
}

// measure estimates the size of parts from the reports of their live replicas.
func (r *round) measure(parts []part, from *disk) (e estimate) {
	var largest int64
	var sources []*disk
	for v, own := range byVolume(parts) {
		var total footprint
		for _, p := range own {
			source := p.sizeReporter(from)
			if !slices.Contains(sources, source) {
				sources = append(sources, source)
			}
			img := r.image(v, source)
			e.guessed = e.guessed || img.detail == nil && (img.used == 0 || v.family.sharesOn(source.class) && len(v.family.volumes) > 1)
			if r.Held != nil && (v.Loading() || v.Filling()) {
				e.growth += portion(r.Held(v.Id, source.Id), int64(len(p.groups)), img.groups)
			}
			for _, extentGroup := range p.groups {
				g := group{extentGroup, img.footprint(extentGroup, r.span(v, extentGroup))}
				e.groups = append(e.groups, g)
				total.add(g.footprint)
			}
		}
		e.add(total)
		e.charged, largest = append(e.charged, total.shared), max(largest, total.unshared)
	}
	e.mergeGroups()
	r.addInherited(&e, parts, from)
	var onSources int64
	for _, d := range sources {
		onSources += d.most()
	}
	switch {
	case e.guessed && e.shared > onSources:
		e.shrink(onSources, len(e.charged) == 1 || !parts[0].family.sharesOn(sources[0].class))
	case e.shared < largest: // the rest is charged to relatives that stay
		for i, g := range e.groups {
			e.groups[i].shared += portion(largest-e.shared, g.unshared-g.shared, e.unshared-e.shared)
		}
		e.shared = largest
	}
	if !parts[0].family.needsReflink {
		e.unshared = e.shared
		for i, g := range e.groups {
			e.groups[i].unshared = g.shared
		}
	}
	return e
}

// sizeReporter returns the replica whose report gives a part's size: its source, unless that has
// just received data and another has not.
func (p part) sizeReporter(from *disk) *disk {
	source := p.source(from)
	if slices.Contains(p.arrived, source) {
		for _, d := range p.disks {
			if p.live(d) && !slices.Contains(p.arrived, d) {
				return d
			}
		}
	}
	return source
}

func (e *estimate) mergeGroups() {
	slices.SortFunc(e.groups, func(a, b group) int { return cmp.Compare(a.index, b.index) })
	merged := e.groups[:1]
	for _, g := range e.groups[1:] {
		if last := &merged[len(merged)-1]; last.index == g.index {
			last.add(g.footprint)
		} else {
			merged = append(merged, g)
		}
	}
	e.groups = merged
}

// shrink scales a guess down to a total. If the data shares no blocks, that bounds both figures.
func (e *estimate) shrink(total int64, sharesNothing bool) {
	guess := e.shared
	e.footprint = footprint{}
	for i := range e.groups {
		g := &e.groups[i]
		if g.shared = portion(total, g.shared, guess); sharesNothing {
			g.unshared = g.shared
		}
		e.add(g.footprint)
	}
}

// portion returns n · part / whole without overflow.
func portion(n, part, whole int64) int64 {
	return int64(math.Round(float64(n) * float64(part) / float64(max(whole, 1))))
}

// span is the length of an extent group; a volume's last one may be short.
func (r *round) span(v *volume, group uint32) int64 {
	return max(min(r.groupSize, v.WantedSize-int64(group)*r.groupSize), 0)
}

// image is the reported usage of a volume on one disk.
type image struct {
	used   int64
	detail *metapb.ImageUsage
	groups int64
}

func (r *round) image(v *volume, d *disk) image {
	img := image{groups: int64(v.groupsOn(d))}
	if r.Usage != nil && !slices.Contains(v.arrived, d) {
		img.used, img.detail = r.Usage(v.Id, d.Id)
	}
	return img
}

// footprint estimates one extent group. Bytes charged to relatives are spread like the image's own,
// and those written since it was measured are spread evenly, like those of a logged snapshot.
func (img image) footprint(group uint32, span int64) footprint {
	if img.detail == nil {
		if img.used > 0 {
			span = min(span, img.used/img.groups)
		}
		return footprint{span, span}
	}
	var charged int64
	if groups := img.detail.ExtentGroups; len(groups) == 0 || len(groups) != len(img.detail.GroupCharged) {
		charged = img.detail.Charged / img.groups
	} else if i, found := slices.BinarySearch(groups, group); found {
		charged = img.detail.GroupCharged[i]
	}
	rest := max(img.used-img.detail.Charged, 0)
	if img.detail.Exclusive < img.detail.Charged && !img.detail.Logged {
		return footprint{charged, charged + portion(rest, charged, img.detail.Charged)}
	}
	return footprint{charged, charged + rest/img.groups}
}

// pricing estimates the room that a job's groups need on one target.
type pricing struct {
	round   *round
	job     *job
	to      *disk
	present groupSet // the groups that a relative has there, or is moving there
	own     int64    // bytes of the job that are known to be shared with no relative
	wary    bool     // the target has recently run out of room for the family
}

func (r *round) pricing(j *job, to *disk) pricing {
	p := pricing{round: r, job: j, to: to}
	_, p.wary = r.next.overflows[volumeDisk{j.family.id, to.Id}]
	if !p.wary && j.goal != freeSpace && j.family.sharesOn(to.class) && len(j.family.volumes) > 1 {
		p.present = groupsOf(j.family.share(to))
		for _, t := range j.family.active {
			if t.to == to {
				maps.Copy(p.present, groupsOf(t.parts))
			}
		}
	}
	if len(p.present) > 0 {
		p.own = min(r.exclusive(j), j.shared)
	}
	return p
}

// exclusive returns the bytes that a job's volumes hold alone, at least. Only a disk that also holds
// a relative outside the job can tell.
func (r *round) exclusive(j *job) (size int64) {
	inJob := map[*volume]bool{}
	for _, p := range j.parts {
		inJob[p.volume] = true
	}
	others := slices.DeleteFunc(slices.Clone(j.family.volumes), func(v *volume) bool { return inJob[v] })
	for v, parts := range byVolume(j.parts) {
		var reported []int64
		for _, d := range parts[0].disks {
			if v.live(d) && slices.ContainsFunc(others, func(o *volume) bool { return o.groupsOn(d) > 0 }) {
				reported = append(reported, r.image(v, d).own())
			}
		}
		if len(reported) > 0 {
			size += slices.Min(reported)
		}
	}
	return max(size, r.beyond(j, others))
}

// beyond returns by how much a job is larger than some volumes together, or 0 if that is unknown.
// It finds blocks that only the job's own volumes share, which are not exclusive.
func (r *round) beyond(j *job, others []*volume) int64 {
	if j.guessed {
		return 0
	}
	size := j.shared
	for _, o := range others {
		var used int64
		for _, d := range j.parts[0].disks {
			used = max(used, r.image(o, d).used)
		}
		if size -= used; used == 0 || size <= 0 {
			return 0
		}
	}
	return size
}

// now is the room that a group needs in order to move.
func (p pricing) now(g group) int64 { return p.stored(g) + p.job.growth/int64(len(p.job.groups)) }

// stored is the room for a group's present data.
func (p pricing) stored(g group) int64 {
	size := g.size(p.to)
	switch {
	case p.wary && p.job.waiting[g.index]: // or a large write could send the group back and forth
		return max(size, p.round.span(p.job.writer, g.index))
	case p.wary && p.job.goal != freeSpace:
		return size + size/8
	case p.present[g.index]:
		return max(size-p.round.groupSize, portion(size, p.own, p.job.shared))
	}
	return size
}

// grown is the room that a group needs if the waiting writer fills it. A writer that has filled a
// disk is usually ahead of its reports.
func (p pricing) grown(g group) int64 {
	if p.job.writer == nil {
		return p.now(g)
	}
	return max(p.now(g), p.round.span(p.job.writer, g.index))
}

// total is the room that the whole job needs.
func (p pricing) total() (size int64) {
	if !p.wary && len(p.present) == 0 && p.job.writer == nil {
		return p.job.size(p.to) + p.job.growth
	}
	for _, g := range p.job.groups {
		size += p.grown(g)
	}
	return size
}
