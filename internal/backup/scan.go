package backup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"syscall"

	"github.com/gabion-storage/gabion/internal/block"
)

// scan reads and verifies the objects of a finished backup, and collects the damaged ones.
type scan struct {
	known
	r        *Repository
	from, to int64 // to is 0 for the end
	notify   ProgressFunc
	// use receives each chunk, concurrently. It may be nil.
	use func(ctx context.Context, chunk []byte, offset int64) error
	// damage receives each damaged object in order, with the ranges that depend on it. The scan
	// continues unless it returns an error. It may be nil.
	damage func(Damage, Ranges) error
	// badSectors makes an object on a bad sector count as damaged. A plain restore leaves that out:
	// it cannot continue anyway, and a later attempt may succeed.
	badSectors bool
	// outages is how many more failures of the target may count as damage, if they concern single
	// objects. Only a scrub allows any, because it must get past such an object.
	outages atomic.Int32

	gaps     Ranges // that a restore does not write
	found    damageSet
	objects  int64
	progress Progress
}

func (s *scan) run(ctx context.Context) error {
	s.to = cmp.Or(s.to, s.Size)
	if err := s.report(s.from); err != nil {
		return err
	}
	root, err := s.readRoot(ctx)
	if err != nil {
		return err
	}
	ahead, work := s.r.newPipeline(ctx), s.r.newPipeline(ctx)
	defer ahead.stop()
	defer work.stop()
	for _, shard := range root.slots() {
		if !s.covers(Range(shardAt(s.Size, shard))) {
			continue
		}
		err := ahead.fetch(
			func(ctx context.Context) (shardIndex, error) { return s.readShard(ctx, shard, root[shard].ref) },
			func(x shardIndex, err error) error { return s.addShard(work, shard, x, err) })
		if err != nil {
			return err
		}
	}
	if err := drain(ahead, work); err != nil {
		return err
	}
	return s.report(s.to)
}

func (s *scan) covers(r Range) bool { return r.end() > s.from && r.Offset < s.to }

func (s *scan) addShard(work *pipeline, shard uint32, x shardIndex, readErr error) error {
	within := shardAt(s.Size, shard)
	if readErr != nil { // damage is reported in order
		return work.add(nil, func() error { return s.check(readErr, Range(within)) })
	}
	err := s.check(nil)
	chunkAt := func(slot uint32) Range {
		offset := within.Offset + int64(slot)*chunkSize
		return Range{offset, min(chunkSize, s.Size-offset)}
	}
	ahead := func(block uint32) bool { return s.covers(chunkAt(block / chunkBlocks)) }
	slots := x.chunks.slots()
	for segment := uint32(0); segment < shardSegments && err == nil; segment++ {
		var o *overlay
		o, err = s.addPatches(work, shard, x.patchesOf(segment, ahead), s.use != nil)
		for _, slot := range between(slots, segment*segmentChunks, (segment+1)*segmentChunks) {
			if err == nil && ahead(slot*chunkBlocks) {
				err = s.addChunk(work, chunkAt(slot), x.chunks[slot], o)
			}
		}
	}
	return err
}

func (s *scan) addChunk(work *pipeline, r Range, e entry, o *overlay) error {
	var stored, lost int64
	var readErr error
	return work.add(func(ctx context.Context) error {
		var chunk []byte
		chunk, stored, readErr = s.readChunk(ctx, r.Offset, e)
		if s.use == nil || readErr != nil && !isDamage(readErr) {
			lost = o.take(nil, r)
			return nil
		}
		padded := min(int(r.Length), (int(e.bytes)+holeSize-1)/holeSize*holeSize)
		chunk = append(chunk, make([]byte, padded-len(chunk))...)
		lost = o.take(chunk, r)
		return s.use(ctx, chunk, r.Offset)
	}, func() error {
		var own Ranges
		if readErr != nil {
			own = o.unpatched(r)
		}
		if err := s.check(readErr, own...); err != nil {
			return err
		}
		s.progress.Stored += stored
		s.progress.Data += r.Length - own.bytes() - lost
		return s.report(r.end())
	})
}

// readRoot passes damage to s.damage. If that accepts it, the root is empty.
func (s *scan) readRoot(ctx context.Context) (table, error) {
	root, err := s.read(ctx, s.id.group.key(rootPlace, *s.Root), func() (table, error) {
		return s.r.readRoot(ctx, s.id.group, *s.Root, s.Size)
	})
	return root, s.check(err, Range{0, s.Size})
}

func (s *scan) readShard(ctx context.Context, shard uint32, at ref) (shardIndex, error) {
	return s.read(ctx, s.id.group.key(place(shard), at), func() (shardIndex, error) {
		return s.r.readShard(ctx, s.id.group, shard, at, s.Size)
	})
}

// readChunk returns the verified chunk at an offset without its trailing zeros, and its stored size.
func (s *scan) readChunk(ctx context.Context, offset int64, e entry) (chunk []byte, stored int64, err error) {
	shard := place(offset / shardSize)
	chunk, err = s.read(ctx, s.id.group.key(shard, e.ref), func() (content []byte, err error) {
		content, stored, err = s.r.readData(ctx, s.id.group, shard, e.ref, int(e.bytes))
		return content, err
	})
	return chunk, stored, err
}

// read runs the read of an object. It returns damage only if that fails twice, while the target
// answers other requests correctly: neither an outage nor a deletion is damage.
func (s *scan) read[T any](ctx context.Context, key string, read func() (T, error)) (content T, err error) {
	for range 2 {
		if content, err = read(); !s.mayBeDamage(err) {
			return content, err
		}
		if err := s.r.checkConfig(ctx); err != nil {
			return content, err
		}
		if err := s.r.checkAlive(ctx, s.id); err != nil {
			return content, err
		}
	}
	if isDamage(err) {
		return content, err
	}
	return content, damaged(key, fmt.Sprintf("cannot be read (%v)", err))
}

func (s *scan) mayBeDamage(err error) bool {
	refused := errors.Is(err, block.ErrUnavailable) || errors.Is(err, block.ErrPermission)
	return isDamage(err) || s.badSectors && isBadSector(err) || refused && s.outages.Add(-1) >= 0
}

// isBadSector tells a failure of the medium, or of a file system's checksum or structure, from the
// other causes of block.ErrIO, such as a timeout or a stale handle.
func isBadSector(err error) bool {
	return errors.Is(err, syscall.EIO) || errors.Is(err, syscall.EBADMSG) || errors.Is(err, syscall.EUCLEAN)
}

func isUnreadable(err error) bool { return isDamage(err) || isBadSector(err) }

// check handles the result of reading the object that supplies some ascending ranges.
func (s *scan) check(err error, ranges ...Range) error {
	s.objects++
	d, ok := errors.AsType[*damageError](err)
	if !ok {
		return err
	}
	if s.found.add(d.key); s.damage == nil {
		return nil
	}
	var all Range
	if len(ranges) > 0 {
		all = span(ranges[0], ranges[len(ranges)-1])
	}
	return s.damage(Damage{Object: d.key, Offset: all.Offset, Length: all.Length, Problem: d.problem, Lost: Ranges(ranges).bytes()}, ranges)
}

func (s *scan) report(offset int64) error {
	s.progress.ID, s.progress.Offset, s.progress.Size = s.ID, offset, s.Size
	s.progress.Gaps = len(s.gaps) > 0 && s.gaps[0].Offset < offset
	return s.notify.Report(s.progress)
}

// checkedShards bounds the requests of a Check, which the servers repeat every few minutes.
const checkedShards = 64

// Check looks in listings for the objects of a finished backup, and returns the state of its scrub.
// If an object is missing, or the backup is suspect, Check returns ErrCorrupt. In a backup with
// more than 64 GiB of data, each turn covers the next 64 GiB.
func (r *Repository) Check(ctx context.Context, id string, turn int) (Scrub, error) {
	k, err := r.loadFinished(ctx, id)
	if err == nil {
		k.suspect, err = exists(ctx, r.store, k.chain().record(suspectRecord))
	}
	if err != nil || k.suspect {
		return Scrub{}, cmp.Or(err, fmt.Errorf("%w: backup %s uses a damaged object", block.ErrCorrupt, k.id))
	}
	part := func(shards []uint32) []uint32 {
		parts := slices.Collect(slices.Chunk(shards, checkedShards))
		return parts[turn%len(parts)]
	}
	if _, err := r.check(ctx, k, part, nil); err != nil {
		return Scrub{}, err
	}
	return r.readScrub(ctx, k)
}

// CheckPresent returns ErrCorrupt unless a backup's index is intact, and all its objects exist.
func (r *Repository) CheckPresent(ctx context.Context, id string, progress ProgressFunc) error {
	k, err := r.loadFinished(ctx, id)
	if err == nil {
		_, err = r.check(ctx, k, slices.Clone, progress)
	}
	return err
}

// check returns the root of a backup, after it has looked for the objects of some shards. choose gets
// at least one shard.
func (r *Repository) check(ctx context.Context, k known, choose func([]uint32) []uint32, progress ProgressFunc) (table, error) {
	s := scan{r: r, known: k, notify: progress, badSectors: true}
	root, err := s.readRoot(ctx)
	if len(root) > 0 {
		err = s.findAbsent(ctx, root, choose(root.slots()))
	}
	if err != nil {
		return nil, err
	}
	return root, s.verdict(ctx)
}

// noShards makes check read only the root.
func noShards([]uint32) []uint32 { return nil }

// findAbsent finds the objects of some shards that cannot be read, as far as listings tell.
func (s *scan) findAbsent(ctx context.Context, root table, shards []uint32) error {
	work := s.r.newPipeline(ctx)
	defer work.stop()
	for _, shard := range shards {
		var absent []string
		err := work.add(func(ctx context.Context) (err error) {
			absent, err = s.absentInShard(ctx, shard, root[shard].ref)
			return err
		}, func() error {
			s.found.add(absent...)
			return s.report(0)
		})
		if err != nil || s.found[anyObject] {
			return err
		}
	}
	return work.drain()
}

func (s *scan) absentInShard(ctx context.Context, shard uint32, at ref) (absent []string, _ error) {
	r, g := s.r, s.id.group
	x, err := s.readShard(ctx, shard, at)
	if isDamage(err) {
		return []string{g.key(place(shard), at)}, nil
	} else if err != nil {
		return nil, err
	}
	wanted := damageSet{}
	for _, key := range x.keys(g, shard) {
		wanted[key] = true
	}
	for o, err := range r.store.list(ctx, g.dir(place(shard))) {
		if err != nil {
			return nil, err
		}
		if o.size >= int64(leastStored) && !o.doubtful {
			delete(wanted, o.key)
		}
		if len(wanted) == 0 {
			break
		}
	}
	for _, key := range wanted.keys() { // the listing may have been short
		if _, _, err := r.read(ctx, key, maxPatchBlocks*patchedSize); isDamage(err) {
			absent = append(absent, key)
		} else if err != nil {
			return nil, err
		}
	}
	return absent, nil
}
