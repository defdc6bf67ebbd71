package backup

import (
	"cmp"
	"slices"
)

// upkeep decides how a backup stores the changes of a segment. Its two rules bound what a restore
// reads. See "Upkeep" in FORMAT.md.
type upkeep struct {
	// share returns how many of a chunk's blocks, in 256ths, patches may replace.
	share func(chunk int64) uint32
	// leastWeight is the size that a smaller patch counts as, because it costs a request too.
	leastWeight int64
}

// defaultUpkeep allows from 3/8 to 5/8 of a chunk. The limit varies, so that chunks which change at
// one rate are not all rewritten by the same backup.
func defaultUpkeep() upkeep {
	return upkeep{func(chunk int64) uint32 { return 96 + uint32(chunk*37%64) }, chunkSize / 2}
}

// fate is what a backup does with a chunk.
type fate uint8

const (
	kept    fate = iota // its object stays, and patches take any changes
	zeroed              // it reads as zeros
	changed             // the plan has yet to decide between kept and whole
	whole               // it is read and stored again
)

// segmentPlan is the work on one segment.
type segmentPlan struct {
	first   int64 // the number of its first chunk in the volume
	end     int64 // the chunk after its last step
	fates   [segmentChunks]fate
	changes []uint32 // the changed blocks, ascending
	patched []uint32 // the result: the blocks to store in new patches, ascending
}

func (p *segmentPlan) slot(i int) uint32 { return uint32(p.first%shardChunks) + uint32(i) }

func (p *segmentPlan) keeps(block uint32) bool {
	return p.fates[block/chunkBlocks%segmentChunks] == kept
}

// firstPending returns the first chunk that is not kept or has one of some blocks, or else the chunk
// after the segment.
func (p *segmentPlan) firstPending(blocks []uint32) int64 {
	i := 0
	for i < segmentChunks && p.fates[i] == kept && (len(blocks) == 0 || p.slot(i) < blocks[0]/chunkBlocks) {
		i++
	}
	return p.first + int64(i)
}

// decide completes a plan.
func (u upkeep) decide(p *segmentPlan, base shardIndex) {
	segment := p.slot(0) / segmentChunks
	old := base.patchesOf(segment, func(n uint32) bool { return !contains(p.changes, n) })
	oldBlocks := blocksOf(old)
	var budget int64
	for i := range p.fates {
		slot := p.slot(i)
		stored, changes := base.chunks[slot].bytes, inChunk(p.changes, slot)
		if p.fates[i] == changed {
			count := uint32(len(changes) + len(inChunk(oldBlocks, slot)))
			fits := len(changes) > 0 && changes[len(changes)-1]%chunkBlocks < blocksIn(stored)
			if p.fates[i] = whole; fits && count*chunkBlocks <= u.share(p.first+int64(i))*blocksIn(stored) {
				p.fates[i], p.patched = kept, append(p.patched, changes...)
			}
		}
		if p.fates[i] == kept {
			budget += int64(stored)
		}
	}
	u.merge(p, shardIndex{patches: old}.patchesOf(segment, p.keeps), budget)
}

// merge moves the blocks of the emptiest old patches into the new ones, if all patches together weigh
// more than the budget. If even that does not suffice, no patch remains.
func (u upkeep) merge(p *segmentPlan, old []patch, budget int64) {
	var oldWeight int64
	for _, o := range old {
		oldWeight += u.weight(o)
	}
	if oldWeight+u.weightOf(len(p.patched)) <= budget {
		return
	}
	slices.SortStableFunc(old, func(a, b patch) int {
		return cmp.Compare(int64(len(a.blocks))*u.weight(b), int64(len(b.blocks))*u.weight(a))
	})
	// The margin keeps the next backup from merging again.
	for ; len(old) > 0 && oldWeight+u.weightOf(len(p.patched)) > budget*3/4; old = old[1:] {
		oldWeight, p.patched = oldWeight-u.weight(old[0]), append(p.patched, old[0].blocks...)
	}
	if slices.Sort(p.patched); oldWeight+u.weightOf(len(p.patched)) <= budget {
		return
	}
	for _, n := range p.patched {
		p.fates[n/chunkBlocks%segmentChunks] = whole
	}
	p.patched = nil
}

func (u upkeep) weight(p patch) int64 { return max(u.leastWeight, int64(p.bytes)) }

// weightOf returns the weight of the patches that hold so many new blocks.
func (u upkeep) weightOf(blocks int) (sum int64) {
	for ; blocks > 0; blocks -= maxPatchBlocks {
		sum += max(u.leastWeight, int64(min(blocks, maxPatchBlocks))*patchedSize)
	}
	return sum
}
