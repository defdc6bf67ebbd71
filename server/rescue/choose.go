package rescue

import (
	"bytes"
	"fmt"
	"iter"
	"slices"
	"strings"

	"github.com/gabion-storage/gabion/internal/block"
)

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
