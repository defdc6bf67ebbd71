package backup

import (
	"context"
	"errors"
)

// scan reads and verifies the chunks of a finished backup, for Restore and Verify.
type scan struct {
	known
	r      *Repository
	from   int64
	notify ProgressFunc
	// use receives each chunk, concurrently. It may be nil.
	use func(ctx context.Context, chunk []byte, offset int64) error
	// damage receives each damaged object in order. The scan continues unless it returns an error.
	damage func(Damage) error

	objects  int64
	progress Progress
}

func (s *scan) run(ctx context.Context) error {
	if err := s.report(s.from); err != nil {
		return err
	}
	root, err := s.r.readRoot(ctx, s.id.group, *s.Root, s.Size)
	if err := s.check(ctx, err, 0, s.Size); err != nil {
		return err
	}
	work := newPipeline(ctx, s.r.workers)
	defer work.stop()
	for _, shard := range root.slots() {
		start, length := int64(shard)*shardSize, shardLength(s.Size, shard)
		if start+length <= s.from {
			continue
		}
		chunks, readErr := s.r.readShard(ctx, s.id.group, shard, root[shard].ref, s.Size)
		if err := work.add(nil, func() error { return s.check(ctx, readErr, start, length) }); err != nil {
			return err
		}
		for _, slot := range chunks.slots() {
			if err := s.addChunk(ctx, work, start+int64(slot)*chunkSize, chunks[slot]); err != nil {
				return err
			}
		}
	}
	if err := work.drain(); err != nil {
		return err
	}
	return s.report(s.Size)
}

func (s *scan) addChunk(ctx context.Context, work *pipeline, offset int64, e entry) error {
	length := min(chunkSize, s.Size-offset)
	if offset+length <= s.from {
		return nil
	}
	var stored int64
	var readErr error
	return work.add(func(ctx context.Context) error {
		var chunk []byte
		chunk, stored, readErr = s.r.readData(ctx, s.id.group, place(offset/shardSize), e.ref, int(e.bytes))
		if readErr != nil || s.use == nil {
			return nil
		}
		padded := min(int(length), (len(chunk)+holeSize-1)/holeSize*holeSize)
		return s.use(ctx, append(chunk, make([]byte, padded-len(chunk))...), offset)
	}, func() error {
		if err := s.check(ctx, readErr, offset, length); err != nil {
			return err
		}
		if s.progress.Stored += stored; readErr == nil {
			s.progress.Data += length
		}
		return s.report(offset + length)
	})
}

// check handles the result of reading the object that covers a range.
func (s *scan) check(ctx context.Context, err error, offset, length int64) error {
	s.objects++
	d, ok := errors.AsType[*damageError](err)
	if !ok {
		return err
	}
	if err := s.r.checkAlive(ctx, s.id); err != nil { // a deleted backup is not a damaged one
		return err
	}
	return s.damage(Damage{Object: d.key, Offset: offset, Length: length, Problem: d.problem})
}

func (s *scan) report(offset int64) error {
	s.progress.ID, s.progress.Offset, s.progress.Size = s.ID, offset, s.Size
	return s.notify.report(s.progress)
}
