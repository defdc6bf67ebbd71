package backup

import "slices"

// chunkUpdate is the work on a chunk that may differ.
type chunkUpdate struct {
	Range
	want    entry  // empty: zeros
	blank   bool   // the mirror is known to have zeros
	patched Ranges // the blocks to take from patches
	partial bool   // the mirror is known to have all other blocks

	downloaded int64
	readErr    error // of the download
}

// parts returns the ranges that may differ.
func (c *chunkUpdate) parts() Ranges {
	if c.partial {
		return c.patched
	}
	return Ranges{c.Range}
}

// differences compares a segment of the wanted index with what the mirror is known to have. It
// returns the chunks that may differ, and the patches with the blocks that those need.
func (u *update) differences(shard, segment uint32, want, have shardIndex) (chunks []*chunkUpdate, _ []patch) {
	wanted, had := want.patchesOf(segment, everyBlock), have.patchesOf(segment, everyBlock)
	wantedBlocks, hadBlocks, equal := blocksOf(wanted), blocksOf(had), equalBlocks(wanted, had)
	var needed []uint32
	for slot := segment * segmentChunks; slot < (segment+1)*segmentChunks; slot++ {
		offset := int64(shard)*shardSize + int64(slot)*chunkSize
		old, present := have.chunks[slot]
		// Where the base has nothing, an earlier attempt may have written.
		c := &chunkUpdate{Range: Range{offset, min(chunkSize, u.size-offset)}, want: want.chunks[slot], blank: !present && u.baseRoot == nil}
		if !present && c.want.bytes == 0 || c.end() <= u.from {
			continue
		}
		blocks := inChunk(wantedBlocks, slot)
		unpatched := func(n uint32) bool { return !contains(blocks, n) }
		if c.partial = c.want.bytes > 0 && c.want.hash == old.hash && !slices.ContainsFunc(inChunk(hadBlocks, slot), unpatched); c.partial {
			blocks = slices.DeleteFunc(slices.Clone(blocks), func(n uint32) bool { return equal[n] })
		}
		if c.patched = shardAt(u.size, shard).ranges(blocks); !c.partial || c.patched != nil {
			chunks, needed = append(chunks, c), append(needed, blocks...)
		}
	}
	return chunks, want.patchesOf(segment, func(n uint32) bool { return contains(needed, n) })
}

// equalBlocks returns the blocks that two lists take from equal patches.
func equalBlocks(a, b []patch) map[uint32]bool {
	equal := map[uint32]bool{}
	for _, p := range a {
		for _, q := range b {
			for i := 0; p.hash == q.hash && i < len(p.blocks); i++ {
				equal[p.blocks[i]] = equal[p.blocks[i]] || contains(q.blocks, p.blocks[i])
			}
		}
	}
	return equal
}
