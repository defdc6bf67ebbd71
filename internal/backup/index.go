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
