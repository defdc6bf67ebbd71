package core

import (
	"cmp"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
)

const (
	// wordSize is the bytes that one entry of a writeSet covers. It divides every extent size.
	wordSize = 64 * block.FillBlock
	// A writeSet has an entry for each bytesPerWord of the volume, and room for at least minWords. An
	// entry takes about 30 bytes.
	bytesPerWord, minWords = 2 << 20, 4096
)

// writeSet is the blocks that were written in some period. See "The write set" in
// server/primary/REPLICAS.md.
type writeSet struct {
	words   map[int64]uint64 // by offset / wordSize, with a bit for each block
	unknown bool             // it lacks some writes
}

// writes covers all blocks in which replicas can differ, unless a part is unknown.
type writes struct {
	// older has the writes that ended before a round of expiry found the replicas identical. The end of
	// a round empties it.
	older, newer writeSet
}

func (w *writes) known() bool { return !w.older.unknown && !w.newer.unknown }

// age starts a new period, unless an interrupted round has left its writes.
func (w *writes) age() {
	if w.older.words == nil && !w.older.unknown {
		w.older, w.newer = w.newer, writeSet{}
	}
}

// note records a mutation or repair that has ended, whatever its outcome, in a volume of some size.
// A volume with one replica has no use for the set.
func (w *writes) note(r window, size int64, replicas int) {
	s := &w.newer
	first, last := r.off/wordSize, (r.end-1)/wordSize
	if s.unknown || replicas < 2 || int64(len(s.words)+len(w.older.words))+last-first >= max(minWords, size/bytesPerWord) {
		*s = writeSet{unknown: true}
		return
	}
	if s.words == nil {
		s.words = map[int64]uint64{}
	}
	for n := first; n <= last; n++ {
		from, to := max(r.off-n*wordSize, 0)/block.FillBlock, (min(r.end-n*wordSize, wordSize)-1)/block.FillBlock
		s.words[n] |= ^uint64(0) >> (63 - to + from) << from
	}
}

// writtenRegions lists, in order, the regions with recent writes and those of the given extent groups.
func (w *writes) writtenRegions(g block.Geometry, whole []block.GroupIndex) (list []block.DirtyExtent) {
	regions := map[block.ExtentIndex]uint64{}
	for _, words := range []map[int64]uint64{w.older.words, w.newer.words} {
		for n := range words { // the order does not matter
			x := g.Extent(n * wordSize)
			regions[x] |= g.Regions(x, n*wordSize, wordSize)
		}
	}
	for _, group := range whole {
		for n := range block.ExtentIndex(block.ExtentsPerGroup) {
			regions[group.First()+n] = ^uint64(0)
		}
	}
	for x, some := range regions {
		list = append(list, block.DirtyExtent{Extent: x, Regions: some})
	}
	slices.SortFunc(list, func(a, b block.DirtyExtent) int { return cmp.Compare(a.Extent, b.Extent) })
	return list
}

// writtenBlocks returns the recent writes in a range, with one set for each block.MaxFill bytes from
// off. It returns nil if those may be all blocks.
func (w *writes) writtenBlocks(off, length int64) []block.BlockSet {
	sets, all := make([]block.BlockSet, (length+block.MaxFill-1)/block.MaxFill), true
	var word uint64
	for at := off; at < off+length; at += block.FillBlock {
		if at == off || at%wordSize == 0 {
			word = w.older.words[at/wordSize] | w.newer.words[at/wordSize]
		}
		if word>>(at%wordSize/block.FillBlock)&1 != 0 {
			sets[(at-off)/block.MaxFill].Add((at - off) % block.MaxFill)
		} else {
			all = false
		}
	}
	if all || !w.known() {
		return nil
	}
	return sets
}
