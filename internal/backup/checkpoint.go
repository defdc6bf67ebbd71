package backup

import (
	"context"
	"encoding/binary"
)

const (
	checkpointHeader = 32
	maxCheckpoint    = checkpointHeader + (maxShards+shardChunks)*entrySize
)

// checkpoint is an index under construction. It describes the snapshot before the chunk next, and
// the base from there on.
type checkpoint struct {
	next           int64
	read, uploaded int64 // bytes, over all attempts
	root           table
	shard          uint32
	chunks         table // replaces root[shard], unless it is nil
}

func (c checkpoint) encode() []byte {
	shard := c.shard
	if c.chunks == nil {
		shard = maxShards
	}
	data := binary.BigEndian.AppendUint64(nil, uint64(c.next))
	data = binary.BigEndian.AppendUint64(data, uint64(c.read))
	data = binary.BigEndian.AppendUint64(data, uint64(c.uploaded))
	data = binary.BigEndian.AppendUint32(data, shard)
	data = binary.BigEndian.AppendUint32(data, uint32(len(c.chunks)))
	return append(append(data, c.chunks.encode()...), c.root.encode()...)
}

// parseCheckpoint reads the checkpoint of a snapshot of that size.
func parseCheckpoint(key string, data []byte, size int64) (c checkpoint, err error) {
	if len(data) < checkpointHeader {
		return checkpoint{}, damaged(key, "is too short")
	}
	c.next = int64(binary.BigEndian.Uint64(data))
	c.read = int64(binary.BigEndian.Uint64(data[8:]))
	c.uploaded = int64(binary.BigEndian.Uint64(data[16:]))
	c.shard = binary.BigEndian.Uint32(data[24:])
	split := checkpointHeader + int64(binary.BigEndian.Uint32(data[28:]))*entrySize
	open := c.shard != maxShards
	if c.next < 0 || c.next > chunksIn(size) || c.read < 0 || c.uploaded < 0 || split > int64(len(data)) ||
		open && shardLength(size, c.shard) <= 0 || !open && split != checkpointHeader {
		return checkpoint{}, damaged(key, "has an invalid field")
	}
	if open {
		if c.chunks, err = parseTable(key, data[checkpointHeader:split], chunkSize, shardLength(size, c.shard)); err != nil {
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
	return parseCheckpoint(key, data, k.Size)
}

func (r *Repository) writeCheckpoint(ctx context.Context, id backupID, c checkpoint) (int64, error) {
	return r.write(ctx, id.record(checkpointRecord), c.encode())
}
