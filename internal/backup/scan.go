package backup

import (
	"context"
	"errors"
	"fmt"
	"syscall"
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
	// badSectors makes an object on a bad sector count as damaged. A plain restore leaves that out:
	// it cannot continue anyway, and a later attempt may succeed.
	badSectors bool

	gaps     Ranges // that a restore does not write
	objects  int64
	progress Progress
}

func (s *scan) run(ctx context.Context) error {
	if err := s.report(s.from); err != nil {
		return err
	}
	var root table
	err := s.read(ctx, s.id.group.key(rootPlace, *s.Root), func() (err error) {
		root, err = s.r.readRoot(ctx, s.id.group, *s.Root, s.Size)
		return err
	})
	if err := s.check(err, 0, s.Size); err != nil {
		return err
	}
	work := newPipeline(ctx, s.r.workers)
	defer work.stop()
	for _, shard := range root.slots() {
		start, length := int64(shard)*shardSize, shardLength(s.Size, shard)
		if start+length <= s.from {
			continue
		}
		var chunks table
		readErr := s.read(ctx, s.id.group.key(place(shard), root[shard].ref), func() (err error) {
			chunks, err = s.r.readShard(ctx, s.id.group, shard, root[shard].ref, s.Size)
			return err
		})
		if err := work.add(nil, func() error { return s.check(readErr, start, length) }); err != nil {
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
		chunk, stored, readErr = s.readChunk(ctx, offset, e)
		if readErr != nil || s.use == nil {
			return nil
		}
		padded := min(int(length), (len(chunk)+holeSize-1)/holeSize*holeSize)
		return s.use(ctx, append(chunk, make([]byte, padded-len(chunk))...), offset)
	}, func() error {
		if err := s.check(readErr, offset, length); err != nil {
			return err
		}
		if s.progress.Stored += stored; readErr == nil {
			s.progress.Data += length
		}
		return s.report(offset + length)
	})
}

// readChunk returns the verified chunk at an offset without its trailing zeros, and its stored size.
func (s *scan) readChunk(ctx context.Context, offset int64, e entry) (chunk []byte, stored int64, err error) {
	shard := place(offset / shardSize)
	err = s.read(ctx, s.id.group.key(shard, e.ref), func() (err error) {
		chunk, stored, err = s.r.readData(ctx, s.id.group, shard, e.ref, int(e.bytes))
		return err
	})
	return chunk, stored, err
}

// read runs the read of an object. It returns damage only if that fails twice, while the target
// answers other requests correctly: neither an outage nor a deletion is damage.
func (s *scan) read(ctx context.Context, key string, read func() error) (err error) {
	for range 2 {
		if err = read(); !isDamage(err) && !(s.badSectors && isBadSector(err)) {
			return err
		}
		if err := s.r.checkConfig(ctx); err != nil {
			return err
		}
		if err := s.r.checkAlive(ctx, s.id); err != nil {
			return err
		}
	}
	if isDamage(err) {
		return err
	}
	return damaged(key, fmt.Sprintf("cannot be read (%v)", err))
}

// isBadSector tells a failure of the medium, or of a file system's checksum or structure, from the
// other causes of block.ErrIO, such as a timeout or a stale handle.
func isBadSector(err error) bool {
	return errors.Is(err, syscall.EIO) || errors.Is(err, syscall.EBADMSG) || errors.Is(err, syscall.EUCLEAN)
}

// check handles the result of reading the object that covers a range.
func (s *scan) check(err error, offset, length int64) error {
	s.objects++
	d, ok := errors.AsType[*damageError](err)
	if !ok {
		return err
	}
	return s.damage(Damage{Object: d.key, Offset: offset, Length: length, Problem: d.problem})
}

func (s *scan) report(offset int64) error {
	s.progress.ID, s.progress.Offset, s.progress.Size = s.ID, offset, s.Size
	s.progress.Gaps = len(s.gaps) > 0 && s.gaps[0].Offset < offset
	return s.notify.report(s.progress)
}
