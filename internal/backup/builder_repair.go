package backup

import (
	"context"
	"maps"
	"math"
	"slices"
)

// This file has the builder's work on the damaged objects that its index has inherited.

// repair stores the data of all damaged objects again. It runs after the snapshot's changes, so a
// checkpoint describes the snapshot throughout.
func (b *builder) repair(ctx context.Context) error {
	s := b.scan()
	recorded, err := b.damageOfBase(ctx, b.backup)
	if s.found.add(slices.Concat(recorded.keys(), b.damaged.keys())...); err == nil {
		err = s.findAbsent(ctx, b.root, b.root.slots())
	}
	// Recording reads the indexes of all backups, so it leaves out what is recorded already.
	b.damaged = maps.Clone(s.found)
	if maps.DeleteFunc(s.found, func(key string, _ bool) bool { return recorded[key] }); err == nil {
		err = s.record(ctx)
	}
	if err != nil {
		return err
	}
	if b.damaged[anyObject] {
		return damaged(b.backup.id.group.data(), "has damage that no record lists")
	}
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

func (b *builder) scan() *scan {
	return &scan{r: b.r, known: b.backup, badSectors: true, notify: func(Progress) error { return b.report(b.next * chunkSize) }}
}

func (b *builder) isDamaged(shard uint32, at ref) bool {
	return len(b.damaged) > 0 && b.damaged[b.backup.id.group.key(place(shard), at)]
}

// repairShard treats the blocks of a shard's damaged chunks and patches as changed.
func (b *builder) repairShard(ctx context.Context, shard uint32) error {
	x, err := b.scan().readShard(ctx, shard, b.root[shard].ref)
	if isDamage(err) {
		return b.rebuildShard(ctx, shard)
	} else if err != nil {
		return err
	}
	within := shardAt(b.snapshot.Size, shard)
	var lost Ranges
	for slot, e := range x.chunks {
		if b.isDamaged(shard, e.ref) {
			lost.Add(Range{within.Offset + int64(slot)*chunkSize, chunkSize})
		}
	}
	for _, p := range x.patches {
		if b.isDamaged(shard, p.ref) {
			lost.Add(within.ranges(p.blocks)...)
		}
	}
	return b.store(ctx, planner{size: b.snapshot.Size, relative: true}, func(p *planner) error {
		return p.run(func(yield func(Change, error) bool) {
			for _, r := range lost {
				if !yield(Change{Offset: r.Offset, Length: r.Length}, nil) {
					return
				}
			}
		})
	})
}

// rebuildShard stores a shard as a full backup does, because its index is damaged. No checkpoint may
// show a part of that work: the rest of the shard would count as zeros.
func (b *builder) rebuildShard(ctx context.Context, shard uint32) error {
	if err := b.work.drain(); err != nil { // its tasks read b.damaged
		return err
	}
	b.damaged.add(b.backup.id.group.key(place(shard), b.root[shard].ref))
	whole := &builder{
		creation: b.creation, backup: b.backup, checkpoint: checkpoint{next: int64(shard) * shardChunks, root: table{}},
		work: b.work, indexes: b.indexes, savedAt: math.MaxInt64, progress: b.progress,
	}
	if err := whole.applyChanges(ctx, "", Range(shardAt(b.snapshot.Size, shard)).end()); err != nil {
		return err
	}
	if b.root[shard] = whole.root[shard]; len(whole.root) == 0 {
		delete(b.root, shard)
	}
	return b.advance(ctx, whole.read, whole.uploaded)
}
