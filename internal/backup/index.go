package backup

import (
	"context"
	"encoding/binary"
	"maps"
	"slices"
)

const (
	shardChunks = 1024
	shardSize   = shardChunks * chunkSize
	maxShards   = 1 << 18
	entrySize   = 48

	// maxSnapshotSize is the size of the largest snapshot that the format holds: 256 TiB.
	maxSnapshotSize = maxShards * shardSize
)

// ref names a data object within its place.
type ref struct {
	owner owner
	hash  digest
}

// entry refers to a chunk, a patch or the index of a shard.
type entry struct {
	ref
	bytes uint32 // the length of the content, or of all the shard's chunks
}

func (e entry) appendTo(data []byte, slot uint32) []byte {
	data = binary.BigEndian.AppendUint32(data, slot)
	data = binary.BigEndian.AppendUint32(data, e.bytes)
	return append(append(data, e.owner[:]...), e.hash[:]...)
}

func parseEntry(raw []byte) (slot uint32, e entry) {
	return binary.BigEndian.Uint32(raw), entry{ref{owner(raw[8:16]), digest(raw[16:])}, binary.BigEndian.Uint32(raw[4:])}
}

// table is one level of an index: a root, whose slots are shards, or a shard, whose slots are
// chunks. An absent slot reads as zeros.
type table map[uint32]entry

func (t table) slots() []uint32 { return slices.Sorted(maps.Keys(t)) }

func (t table) bytes() (sum int64) {
	for _, e := range t {
		sum += int64(e.bytes)
	}
	return sum
}

func (t table) encode() []byte {
	data := make([]byte, 0, len(t)*entrySize)
	for _, slot := range t.slots() {
		data = t[slot].appendTo(data, slot)
	}
	return data
}

// parseTable reads a table whose slots cover span bytes each, and size bytes in all.
func parseTable(key string, data []byte, span, size int64) (table, error) {
	if len(data)%entrySize != 0 {
		return nil, damaged(key, "ends within an index entry")
	}
	t := make(table, len(data)/entrySize)
	previous := int64(-1)
	for raw := range slices.Chunk(data, entrySize) {
		slot, e := parseEntry(raw)
		if int64(slot) <= previous || e.bytes == 0 || int64(e.bytes) > min(span, size-int64(slot)*span) {
			return nil, damaged(key, "has an index entry that is out of order or out of range")
		}
		t[slot], previous = e, int64(slot)
	}
	return t, nil
}

// shardLength returns how much of a volume of that size lies in the shard.
func shardLength(size int64, shard uint32) int64 { return min(shardSize, size-int64(shard)*shardSize) }

// readData returns the verified content of a data object, and its stored size.
func (r *Repository) readData(ctx context.Context, g group, p place, at ref, limit int) ([]byte, int64, error) {
	key := g.key(p, at)
	content, size, err := r.read(ctx, key, limit)
	if err == nil && r.codec.digest(content) != at.hash {
		return nil, size, damaged(key, "does not match the hash in its name")
	}
	return content, size, err
}

// readRoot reads the root of a volume of at most that size.
func (r *Repository) readRoot(ctx context.Context, g group, at ref, size int64) (table, error) {
	data, _, err := r.readData(ctx, g, rootPlace, at, maxShards*entrySize)
	if err != nil {
		return nil, err
	}
	return parseTable(g.key(rootPlace, at), data, shardSize, size)
}

// readShard reads a shard's index, for a volume of at most that size.
func (r *Repository) readShard(ctx context.Context, g group, shard uint32, at ref, size int64) (shardIndex, error) {
	data, _, err := r.readData(ctx, g, place(shard), at, maxShardIndex)
	if err != nil {
		return shardIndex{}, err
	}
	return parseShard(g.key(place(shard), at), data, shardLength(size, shard))
}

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

const (
	checkpointHeader = 32
	maxCheckpoint    = checkpointHeader + maxShardIndex + maxShards*entrySize
)

// checkpoint is an index under construction. It describes the snapshot before the chunk next. From
// there on, each block is as in the base or as in the snapshot.
type checkpoint struct {
	next           int64
	read, uploaded int64 // bytes, over all attempts
	root           table
	shard          uint32
	open           shardIndex // replaces root[shard], unless its chunks are nil
}

func (c checkpoint) encode(format int) []byte {
	shard, open := c.shard, c.open.encode()
	if c.open.chunks == nil {
		shard = maxShards
	}
	data := binary.BigEndian.AppendUint64(nil, uint64(c.next))
	data = binary.BigEndian.AppendUint64(data, uint64(c.read))
	data = binary.BigEndian.AppendUint64(data, uint64(c.uploaded))
	data = binary.BigEndian.AppendUint32(data, shard)
	data = binary.BigEndian.AppendUint32(data, uint32(len(open)/checkpointUnit(format)))
	return append(append(data, open...), c.root.encode()...)
}

// parseCheckpoint reads the checkpoint of a snapshot of that size.
func parseCheckpoint(key string, data []byte, size int64, format int) (c checkpoint, err error) {
	if len(data) < checkpointHeader {
		return checkpoint{}, damaged(key, "is too short")
	}
	c.next = int64(binary.BigEndian.Uint64(data))
	c.read = int64(binary.BigEndian.Uint64(data[8:]))
	c.uploaded = int64(binary.BigEndian.Uint64(data[16:]))
	c.shard = binary.BigEndian.Uint32(data[24:])
	split := checkpointHeader + int64(binary.BigEndian.Uint32(data[28:]))*int64(checkpointUnit(format))
	open := c.shard != maxShards
	if c.next < 0 || c.next > chunksIn(size) || c.read < 0 || c.uploaded < 0 || split > int64(len(data)) ||
		open && shardLength(size, c.shard) <= 0 || !open && split != checkpointHeader {
		return checkpoint{}, damaged(key, "has an invalid field")
	}
	if open {
		if c.open, err = parseShard(key, data[checkpointHeader:split], shardLength(size, c.shard)); err != nil {
			return checkpoint{}, err
		}
	}
	c.root, err = parseTable(key, data[split:], shardSize, size)
	return c, err
}

func (r *Repository) readCheckpoint(ctx context.Context, k known) (checkpoint, error) {
	key := k.id.record(checkpointRecord)
	data, _, err := r.read(ctx, key, maxCheckpoint)
	if err != nil {
		return checkpoint{}, err
	}
	return parseCheckpoint(key, data, k.Size, k.Format)
}

func (r *Repository) writeCheckpoint(ctx context.Context, k known, c checkpoint) (int64, error) {
	return r.write(ctx, k.id.record(checkpointRecord), c.encode(k.Format))
}
