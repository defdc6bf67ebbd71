package backup

import (
	"cmp"
	"context"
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
