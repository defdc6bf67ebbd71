package backup

import (
	"cmp"
	"context"
	"maps"
	"math"
	"slices"
	"sync"
)

// shardBuild is a builder's work on one shard.
type shardBuild struct {
	shardIndex // the base's at first, and changed by each completed task
	number     uint32
	steps      []step
	touched    []Range  // the changes, if the builder may patch them
	uploads    sync.Map // from digest to *sharedUpload
}

// shardQueue sorts a planner's steps by shard. It fetches the indexes of those shards ahead of the builder.
type shardQueue struct {
	*builder
	ahead    *pipeline
	patching bool
	planned  *shardBuild // the shard whose steps are arriving, or nil
	touched  []Range     // the changes that may lie in that shard or a later one
}

// store stores the steps that plan makes with a planner. It returns when the root names all changed
// indexes, and those are stored.
func (b *builder) store(ctx context.Context, p planner, plan func(*planner) error) error {
	q := shardQueue{builder: b, ahead: b.r.newPipeline(ctx), patching: p.relative && b.backup.mayPatch()}
	defer q.ahead.stop()
	if b.open.chunks != nil { // of a checkpoint
		q.planned = &shardBuild{shardIndex: b.open, number: b.shard}
		// A repair may have left a later shard open. The planner may reach that shard, and must then find its new index.
		if int64(b.shard) > p.next/shardChunks {
			if err := q.flush(ctx); err != nil {
				return err
			}
		}
	}
	if p.do = func(s step) error { return q.add(ctx, s) }; q.patching {
		p.touch = func(r Range) { q.touched = append(q.touched, r) }
	}
	if err := cmp.Or(plan(&p), ctx.Err()); err != nil { // a canceled source may have ended its changes early
		return err
	}
	return q.flush(ctx)
}

func (q *shardQueue) add(ctx context.Context, s step) error {
	for s.first < s.end {
		shard := uint32(s.first / shardChunks)
		end := min(s.end, (int64(shard)+1)*shardChunks)
		if q.planned != nil && q.planned.number != shard {
			if err := q.submit(ctx); err != nil {
				return err
			}
		}
		if _, stored := q.root[shard]; q.planned == nil && (stored || !s.zero) {
			q.planned = &shardBuild{number: shard}
		}
		if q.planned != nil {
			q.planned.steps = append(q.planned.steps, step{s.first, end, s.zero})
		}
		s.first = end
	}
	return nil
}

// submit starts the download of the planned shard's index. The work on the shard follows in order.
func (q *shardQueue) submit(ctx context.Context) error {
	s := q.planned
	end := (int64(s.number) + 1) * shardSize
	q.planned, s.touched = nil, q.touched
	q.touched = slices.DeleteFunc(slices.Clone(q.touched), func(r Range) bool { return r.end() <= end })
	base, stored := q.root[s.number]
	return q.ahead.fetch(func(ctx context.Context) (shardIndex, error) {
		switch {
		case s.chunks != nil:
			return s.shardIndex, nil
		case stored:
			return q.scan().readShard(ctx, s.number, base.ref)
		}
		return shardIndex{chunks: table{}}, nil
	}, func(x shardIndex, err error) error {
		if isDamage(err) {
			return q.rebuildShard(ctx, s.number)
		} else if err != nil {
			return err
		}
		s.shardIndex = x
		return q.addShard(ctx, s)
	})
}

// addShard starts the work on a shard's steps. The last task stores the shard's index, if that has changed.
func (q *shardQueue) addShard(ctx context.Context, s *shardBuild) (err error) {
	if q.patching {
		err = q.addSegments(ctx, s)
	}
	for i := 0; !q.patching && i < len(s.steps) && err == nil; i++ {
		err = q.addChunks(ctx, s, s.steps[i])
	}
	if err != nil {
		return err
	}
	return q.work.add(nil, func() error {
		if content := s.encode(); len(content) == 0 {
			delete(q.root, s.number)
		} else if q.r.codec.digest(content) != q.root[s.number].hash {
			at, err := q.addIndex(place(s.number), content)
			if err != nil {
				return err
			}
			q.root[s.number] = entry{at, uint32(s.chunks.bytes())}
		}
		q.open = shardIndex{}
		return nil
	})
}

// flush completes the work on all shards.
func (q *shardQueue) flush(ctx context.Context) error {
	if q.planned != nil {
		if err := q.submit(ctx); err != nil {
			return err
		}
	}
	return drain(q.ahead, q.work, q.indexes)
}

// The rest of this file has the builder's work on the damaged objects that its index has inherited.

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
