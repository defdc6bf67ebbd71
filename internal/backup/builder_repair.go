package backup

import (
	"context"
	"math"
)

// This file has the builder's work on the damaged objects that its index has inherited.

// repair stores the data of all damaged objects again. It runs after the snapshot's changes, so a
// checkpoint describes the snapshot throughout.
func (b *builder) repair(ctx context.Context) error {
	g := b.backup.id.group
	found, err := b.r.findAbsent(ctx, b.backup, b.root, b.root.slots(), func() error { return b.report(b.next * chunkSize) })
	if err != nil {
		return err
	}
	if b.damaged.add(found.keys()...); len(b.damaged) == 0 {
		return nil
	}
	if err := b.r.recordFor(ctx, b.backup, b.damaged); err != nil {
		return err
	}
	if b.damaged[anyObject] {
		return damaged(g.data(), "has too many damaged objects")
	}
	b.patching = b.backup.mayPatch()
	for _, shard := range b.damaged.shards(b.root) {
		repair := b.repairShard
		if b.isDamaged(shard, b.root[shard].ref) {
			repair = b.rebuildShard
		}
		if err := repair(ctx, shard); err != nil {
			return err
		}
	}
	return nil
}

func (b *builder) isDamaged(shard uint32, at ref) bool {
	return len(b.damaged) > 0 && b.damaged[b.backup.id.group.key(place(shard), at)]
}

// repairShard treats the blocks of a shard's damaged chunks and patches as changed.
func (b *builder) repairShard(ctx context.Context, shard uint32) error {
	if err := b.openShard(ctx, shard); err != nil {
		return err
	}
	within := shardAt(b.snapshot.Size, shard)
	var lost Ranges
	for slot, e := range b.open.chunks {
		if b.isDamaged(shard, e.ref) {
			lost.Add(Range{within.Offset + int64(slot)*chunkSize, chunkSize})
		}
	}
	for _, p := range b.open.patches {
		if b.isDamaged(shard, p.ref) {
			lost.Add(within.ranges(p.blocks)...)
		}
	}
	b.touched = nil
	p := planner{size: b.snapshot.Size, relative: true, touch: b.touch, do: func(s step) error { return b.apply(ctx, s) }}
	err := p.run(func(yield func(Change, error) bool) {
		for _, r := range lost {
			if !yield(Change{Offset: r.Offset, Length: r.Length}, nil) {
				return
			}
		}
	})
	if err != nil {
		return err
	}
	return b.closeShard(ctx)
}

// rebuildShard stores a shard as a full backup does, because its index is damaged. No checkpoint may
// show a part of that work: the rest of the shard would count as zeros.
func (b *builder) rebuildShard(ctx context.Context, shard uint32) error {
	b.damaged.add(b.backup.id.group.key(place(shard), b.root[shard].ref))
	whole := &builder{
		creation: b.creation, backup: b.backup, checkpoint: checkpoint{next: int64(shard) * shardChunks, root: table{}},
		work: b.work, buffers: b.buffers, savedAt: math.MaxInt64, progress: b.progress,
	}
	if err := whole.applyChanges(ctx, "", Range(shardAt(b.snapshot.Size, shard)).end()); err != nil {
		return err
	}
	if b.root[shard] = whole.root[shard]; len(whole.root) == 0 {
		delete(b.root, shard)
	}
	b.progress = whole.progress
	b.read += whole.read
	b.uploaded += whole.uploaded
	return nil
}

// openRebuilt rebuilds a shard, and returns its new index.
func (b *builder) openRebuilt(ctx context.Context, shard uint32) (shardIndex, error) {
	err := b.rebuildShard(ctx, shard)
	if e, stored := b.root[shard]; stored && err == nil {
		return b.r.readShard(ctx, b.backup.id.group, shard, e.ref, b.snapshot.Size)
	}
	return shardIndex{chunks: table{}}, err
}
