package rescue

import (
	"bytes"
	"cmp"
	"fmt"
	"iter"
	"slices"
	"strings"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image"
)

// piece is a range with one set of sources. Its Problem is "" if its age is proven. It lies within
// one extent, unless it has no source and therefore reads as zeros.
type piece struct {
	Range
	sources []source // the newest first
	spares  []source // other replicas, for blocks that are bad on all sources
	guessed bool     // the sources are not known to have the current content
}

// source is a replica that has a piece.
type source struct {
	*replica
	extent image.OfflineExtent
}

func (p piece) written() bool {
	return slices.ContainsFunc(p.sources, func(s source) bool { return s.extent.Written })
}

// The details of problems that concern no particular disk.
const (
	noRecord   = "no layout record covers it, as on disks of format 1, so an absent disk may have newer data"
	notOnDisks = "it reads as zeros, because no given disk has it; it was never written, or its disks are absent"
)

// pieces yields the whole volume in order; see "Choosing replicas" in DESIGN.md.
func (v *volume) pieces(yield func(piece) bool) {
	proofs := map[block.GroupIndex]*block.GroupProof{}
	var groups []block.GroupIndex
	for n, group := range v.proof.ExtentGroups {
		proofs[group.Index], groups = &v.proof.ExtentGroups[n], append(groups, group.Index)
	}
	if !v.proof.Complete { // otherwise the other groups on the disks are leftovers
		for _, r := range v.replicas {
			groups = append(groups, r.groups...)
		}
	}
	slices.Sort(groups)
	size, off := v.Size, int64(0)
	if v.proof.Complete { // any growth beyond the record has no flushed write
		size = v.proof.Layout.Size
	}
	for _, group := range slices.Compact(groups) {
		start := min(int64(group)*v.geometry.GroupSize(), size)
		if off < start && !yield(v.unallocated(off, start)) {
			return
		}
		for off = start; off < min(start+v.geometry.GroupSize(), size); {
			p := v.pieceAt(off, size, proofs[group])
			if off += p.Length; !yield(p) {
				return
			}
		}
	}
	if off < v.Size {
		yield(v.unallocated(off, v.Size))
	}
}

func (v *volume) unallocated(off, end int64) piece {
	p := piece{Range: Range{Offset: off, Length: end - off}}
	if !v.proof.Complete {
		p.Problem, p.Detail = Unproven, notOnDisks
	}
	return p
}

// pieceAt returns the piece that starts at off. proof is nil if no record lists its extent group.
func (v *volume) pieceAt(off, size int64, proof *block.GroupProof) piece {
	var inSync, doubtful, others []source
	e := v.geometry.Extent(off)
	for _, r := range v.replicas {
		switch s := (source{r, r.image.Extent(e)}); {
		case s.extent.End <= off:
		case proof != nil && slices.Contains(proof.InSync, r.disk.Disk) && r.image.Doubt != "":
			doubtful = append(doubtful, s)
		case proof != nil && slices.Contains(proof.InSync, r.disk.Disk):
			inSync = append(inSync, s) // even if it is still flagged as arriving
		case !s.extent.Arriving:
			others = append(others, s)
		}
	}
	others = mostReliable(others)
	p := piece{Range: Range{Offset: off}, sources: inSync}
	switch {
	case len(inSync) > 0 && len(proof.Needs) > 0:
		p.spares, p.Problem, p.Detail = append(others, doubtful...), Unproven, "newer data may be on "+v.names(proof.Needs)
	case len(inSync) > 0:
		p.spares = append(others, doubtful...)
	case len(doubtful) > 0:
		p.sources, p.spares, p.guessed, p.Problem, p.Detail = doubtful, others, true, Unproven, doubtful[0].doubt()
	case len(others) > 0 && proof == nil:
		p.sources, p.guessed, p.Problem, p.Detail = others, true, Unproven, noRecord
	case len(others) > 0:
		p.sources, p.guessed, p.Problem, p.Detail = others, true, Stale, "taken from "+others[0].disk.path+", because "+v.whyLacking(proof)
	default:
		p.Problem, p.Detail = Missing, "it reads as zeros, because "+v.whyLacking(proof)
	}
	end := min((int64(e)+1)*v.geometry.ExtentSize, size)
	for _, s := range p.sources {
		end = min(end, s.extent.End)
	}
	p.Length = end - off
	return p
}

// mostReliable returns the newest of some replicas, which are in order of age. It prefers those that
// are not doubtful.
func mostReliable(list []source) []source {
	isDoubtful := func(s source) bool { return s.image.Doubt != "" }
	if sound := slices.DeleteFunc(slices.Clone(list), isDoubtful); len(sound) > 0 {
		list = sound
	}
	if n := slices.IndexFunc(list, func(s source) bool { return list[0].compareAge(s.replica) != 0 }); n >= 0 {
		return list[:n]
	}
	return list
}

// whyLacking explains why no in-sync replica has a part of an allocated extent group.
func (v *volume) whyLacking(proof *block.GroupProof) string {
	switch {
	case proof == nil:
		return "its image is truncated, has a damaged index, or was still arriving"
	case len(proof.InSync) > 0:
		return "head.img is truncated or head.idx is damaged on " + v.names(proof.InSync)
	}
	return "the in-sync replicas were on " + v.names(proof.Needs)
}

func (v *volume) names(disks []block.DiskID) string {
	var names []string
	for _, id := range disks {
		names = append(names, v.disks.name(id))
	}
	return strings.Join(names, ", ")
}

// Problem says why a range of a rescued image cannot be trusted.
type Problem string

// The problems; docs/recovery.md#when-the-image-is-not-whole explains each.
const (
	Missing  Problem = "missing"  // no disk has the range; it reads as zeros
	Corrupt  Problem = "corrupt"  // no usable replica has an intact block
	Stale    Problem = "stale"    // it comes from a replica that is known to be outdated
	Unproven Problem = "unproven" // an absent disk or a file system's log may have newer data
	Conflict Problem = "conflict" // replicas that must be equal are not
	// Unfinished covers a whole volume whose restore or import is not known to have finished.
	Unfinished Problem = "unfinished"
)

// Range is a part of a volume that has a problem.
type Range struct {
	Offset  int64   `json:"offset"`
	Length  int64   `json:"length"`
	Problem Problem `json:"problem"`
	Detail  string  `json:"detail"`
}

// maxRanges bounds the memory for scattered damage. Beyond it, the last range of each problem grows
// to cover the later ones, so the list may then include good data but still omits no problem.
const maxRanges = 100_000

// ranges collects the ranges of each problem, which must be added in ascending order.
type ranges map[Problem][]Range

func (r ranges) add(next Range) {
	list := r[next.Problem]
	if len(list) > 0 {
		last := &list[len(list)-1]
		adjoins := last.Offset+last.Length == next.Offset && last.Detail == next.Detail
		if adjoins || len(list) >= maxRanges {
			if !adjoins {
				last.Detail = "too many ranges to list; parts of this one may be intact"
			}
			last.Length = next.Offset + next.Length - last.Offset
			return
		}
	}
	r[next.Problem] = append(list, next)
}

// sorted returns all ranges by offset.
func (r ranges) sorted() (all []Range) {
	for _, list := range r {
		all = append(all, list...)
	}
	slices.SortFunc(all, func(a, b Range) int {
		return cmp.Or(cmp.Compare(a.Offset, b.Offset), cmp.Compare(a.Problem, b.Problem))
	})
	return all
}

// version is one replica's content of a block.
type version struct {
	block.Inspected
	disk    string
	data    []byte
	dirty   bool // the block's region may differ from other replicas
	lagging bool // another source has a newer generation or layout record
}

// choice is the decision about one block.
type choice struct {
	data    []byte
	problem Problem // "" if there is none
	detail  string

	verified  bool // a checksum confirms the data
	replaced  bool // another replica has a bad block here
	unsettled bool // the replicas differ because of a write that was never flushed
}

// choose decides the content of a block; see "Choosing a block" in DESIGN.md. inSync says that
// each version is known to include every flushed write.
func choose(all []version, inSync bool) choice {
	var best *version
	var bestRank [5]int
	for n := range all {
		if v := &all[n]; eligible(v, all) {
			if r := rank(v, all, inSync); best == nil || slices.Compare(r[:], bestRank[:]) > 0 {
				best, bestRank = v, r
			}
		}
	}
	if best == nil {
		return salvage(all)
	}
	c := choice{data: best.data, verified: best.Condition == block.Good || best.Condition == block.Plausible}
	for _, v := range all {
		c.replaced = c.replaced || v.Condition.Bad()
		switch {
		case !contradicts(&v, best):
		case inSync && anyDirty(all):
			c.unsettled = true
		default:
			c.problem = Conflict
			c.detail = fmt.Sprintf("taken from %s, but %s has other data", best.disk, v.disk)
		}
	}
	return c
}

// contradicts reports whether v is evidence that the block should have other content than best.
func contradicts(v, best *version) bool {
	switch {
	case bytes.Equal(v.data, best.data):
		return false
	case v.Condition.Bad():
		return v.Expects && v.Expected != best.Sum
	}
	return v.Condition != block.Uncovered || best.Condition != block.Good
}

func anyDirty(all []version) bool {
	return slices.ContainsFunc(all, func(v version) bool { return v.dirty })
}

// eligible reports whether neither the version's checksum nor that of another replica rules it out.
func eligible(v *version, all []version) bool {
	if v.Condition <= block.Unchecked || v.Condition.Bad() {
		return !v.Condition.Bad()
	}
	for _, other := range all {
		switch {
		case other.Expects && other.Expected == v.Sum:
		case other.Condition == block.Condemned && v.Condition != block.Plausible, other.Expects && !anyDirty(all):
			return false
		}
	}
	return true
}

// rank orders the eligible versions; the greatest wins.
func rank(v *version, all []version, inSync bool) [5]int {
	votes := 0
	for _, other := range all {
		if !other.Condition.Bad() && bytes.Equal(other.data, v.data) {
			votes++
		}
	}
	score := func(holds bool) int {
		if holds {
			return 1
		}
		return 0
	}
	current, sound, dirty := score(!v.lagging), score(v.Condition.Readable() || votes > 1), score(v.dirty)
	if inSync { // a dirty bit may have been set in advance, and no flushed write depends on it
		return [5]int{current, sound, votes, dirty, -int(v.Condition)}
	}
	return [5]int{current, sound, dirty, votes, -int(v.Condition)}
}

// salvage describes a block without an eligible version. It keeps the damaged content, most of
// which is often right.
func salvage(all []version) choice {
	var disks []string
	for _, v := range all {
		disks = append(disks, v.disk)
	}
	best := slices.MinFunc(all, func(a, b version) int { return int(a.Condition) - int(b.Condition) })
	cause := "it does not match its checksum on "
	switch best.Condition {
	case block.Condemned:
		cause = "the cluster had already recorded it as lost on "
	case block.Unreadable:
		cause = "it cannot be read from "
	default:
	}
	return choice{data: best.data, problem: Corrupt, detail: cause + strings.Join(disks, ", ")}
}

// substitute takes a corrupt block from a spare replica, if that has exactly the content that the
// sources' checksums expect. Otherwise it returns c.
func (p piece) substitute(c choice, all []version, off int64) choice {
	for data, found := range p.spareVersions(off) {
		expects := func(v version) bool { return v.Expects && v.Expected == found.Sum }
		objects := func(v version) bool { return v.Expects && !expects(v) }
		if !found.Condition.Bad() && slices.ContainsFunc(all, expects) && !slices.ContainsFunc(all, objects) {
			return choice{data: data, verified: true, replaced: true}
		}
	}
	return c
}

// recall takes a block from a spare replica, in place of one that a snapshot's source may have
// overwritten since. Zeros prove nothing, because a resync may not have reached the block.
func (p piece) recall(c choice, off int64) choice {
	var zeros [blockSize]byte
	for data, found := range p.spareVersions(off) {
		if found.Condition == block.Good && !bytes.Equal(data, zeros[:]) {
			return choice{data: data, verified: true}
		}
	}
	return c
}

// spareVersions reads a block from each spare replica that has it, into the same memory.
func (p piece) spareVersions(off int64) iter.Seq2[[]byte, block.Inspected] {
	return func(yield func([]byte, block.Inspected) bool) {
		data, found := make([]byte, blockSize), make([]block.Inspected, 1)
		for _, s := range p.spares {
			if off+blockSize > s.extent.End {
				continue
			}
			if s.image.ReadBlocks(data, off, found); !yield(data, found[0]) {
				return
			}
		}
	}
}
