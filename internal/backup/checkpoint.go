package backup

import (
	"context"
	"encoding/binary"
)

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
