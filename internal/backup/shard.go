package backup

import (
	"encoding/binary"
	"slices"
)

const (
	// patchFlag in an entry's slot marks a patch. The other bits count its blocks.
	patchFlag = 1 << 31
	// maxShardIndex has room for 3 bytes for every block, and for many times the patches that the
	// upkeep allows.
	maxShardIndex = 2 << 20
)

// shardIndex describes one shard. A block reads as in the patch that names it, or else as in its
// chunk. The zero value is a shard of zeros.
type shardIndex struct {
	chunks  table
	patches []patch // no two name the same block
}

// keys returns the keys of the objects that the index of a group's shard refers to.
func (x shardIndex) keys(g group, shard uint32) (keys []string) {
	for _, e := range x.chunks {
		keys = append(keys, g.key(place(shard), e.ref))
	}
	for _, p := range x.patches {
		keys = append(keys, g.key(place(shard), p.ref))
	}
	return keys
}

// patchesOf returns the patches of a segment with only the blocks that keep accepts, and without
// those that are then empty.
func (x shardIndex) patchesOf(segment uint32, keep func(block uint32) bool) (list []patch) {
	for _, p := range x.patches {
		if p.segment() != segment {
			continue
		}
		if p.blocks = slices.DeleteFunc(slices.Clone(p.blocks), func(n uint32) bool { return !keep(n) }); len(p.blocks) > 0 {
			list = append(list, p)
		}
	}
	return list
}

func everyBlock(uint32) bool { return true }

// blocksOf returns the blocks of some patches, in order.
func blocksOf(patches []patch) (blocks []uint32) {
	for _, p := range patches {
		blocks = append(blocks, p.blocks...)
	}
	slices.Sort(blocks)
	return blocks
}

func inChunk(blocks []uint32, slot uint32) []uint32 {
	return between(blocks, slot*chunkBlocks, (slot+1)*chunkBlocks)
}

// unpatch removes some blocks of a segment from its patches.
func (x *shardIndex) unpatch(segment uint32, replaced func(block uint32) bool) {
	for i, p := range x.patches {
		if p.segment() == segment {
			x.patches[i].blocks = slices.DeleteFunc(p.blocks, replaced)
		}
	}
	x.patches = slices.DeleteFunc(x.patches, func(p patch) bool { return len(p.blocks) == 0 })
}

// setChunk replaces all blocks of a chunk. An empty entry means zeros.
func (x *shardIndex) setChunk(slot uint32, e entry) {
	if x.chunks[slot] = e; e.bytes == 0 {
		delete(x.chunks, slot)
	}
	x.unpatch(slot/segmentChunks, func(n uint32) bool { return n/chunkBlocks == slot })
}

func (x *shardIndex) addPatch(p patch) {
	x.unpatch(p.segment(), func(n uint32) bool { return contains(p.blocks, n) })
	x.patches = append(x.patches, p)
}

func (x shardIndex) encode() []byte {
	data := x.chunks.encode()
	for _, p := range x.patches {
		data = p.appendTo(data, patchFlag|uint32(len(p.blocks)))
		var next uint32
		for _, n := range p.blocks {
			data, next = binary.AppendUvarint(data, uint64(n-next)), n+1
		}
	}
	return data
}

// parseShard reads the index of a shard of that length.
func parseShard(key string, data []byte, length int64) (x shardIndex, err error) {
	split := 0
	for split+entrySize <= len(data) && binary.BigEndian.Uint32(data[split:]) < patchFlag {
		split += entrySize
	}
	if x.chunks, err = parseTable(key, data[:split], chunkSize, length); err != nil {
		return shardIndex{}, err
	}
	for data = data[split:]; len(data) > 0; {
		var p patch
		if p, data = x.parsePatchEntry(data); p.blocks == nil {
			return shardIndex{}, damaged(key, "has an invalid entry for a patch")
		}
		x.patches = append(x.patches, p)
	}
	if all := blocksOf(x.patches); len(slices.Compact(all)) < len(all) {
		return shardIndex{}, damaged(key, "names a block in two patches")
	}
	return x, nil
}

// parsePatchEntry returns the first patch of data and the rest, or a patch without blocks.
func (x shardIndex) parsePatchEntry(data []byte) (p patch, rest []byte) {
	if len(data) < entrySize {
		return patch{}, nil
	}
	slot, e := parseEntry(data)
	count := slot - patchFlag
	if slot < patchFlag || e.bytes%patchedSize != 0 || e.bytes > maxPatchBlocks*patchedSize || count > e.bytes/patchedSize {
		return patch{}, nil
	}
	p.entry, rest = e, data[entrySize:]
	for next := uint32(0); count > 0; count-- {
		gap, size := binary.Uvarint(rest)
		if size <= 0 || gap >= shardBlocks || size > 1 && rest[size-1] == 0 {
			return patch{}, nil
		}
		n := next + uint32(gap)
		p.blocks, next, rest = append(p.blocks, n), n+1, rest[size:]
		if n/segmentBlocks != p.segment() || n%chunkBlocks >= blocksIn(x.chunks[n/chunkBlocks].bytes) {
			return patch{}, nil
		}
	}
	return p, rest
}
