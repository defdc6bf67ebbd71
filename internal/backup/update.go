package backup

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"

	"github.com/gabion-storage/gabion/server/block"
)

// Mirror is a volume that Update makes equal to a backup. Calls are concurrent, and an Update
// gives each byte at most one value.
type Mirror interface {
	Sink
	// ReadAt is as in Source.
	ReadAt(ctx context.Context, p []byte, offset int64) error
	Zero(ctx context.Context, r Range) error
	// Allocated returns the parts of a range of at most 1 GiB that may be non-zero.
	Allocated(ctx context.Context, r Range) ([]Range, error)
	Size() int64
}

// Update makes a mirror equal to a finished backup, followed by zeros. It downloads only the chunks
// whose hashes differ from those of the backup base. The mirror must equal base wherever the two
// backups are equal. If base is empty, and wherever its index is gone, Update hashes the mirror's
// chunks instead. After an error, the mirror is a mix of both states.
func (r *Repository) Update(ctx context.Context, id, base string, m Mirror, progress ProgressFunc) error {
	return r.update(ctx, id, base, m, 0, progress)
}

// UpdateFrom is Update without a base, for a mirror that already equals the backup below an offset.
func (r *Repository) UpdateFrom(ctx context.Context, id string, m Mirror, from int64, progress ProgressFunc) error {
	return r.update(ctx, id, "", m, from, progress)
}

func (r *Repository) update(ctx context.Context, id, base string, m Mirror, from int64, progress ProgressFunc) error {
	k, err := r.loadFinished(ctx, id)
	if err != nil {
		return err
	}
	if k.state != Finished {
		return fmt.Errorf("%w: backup %s is incomplete: it lacks %v", block.ErrCorrupt, id, k.missing())
	}
	if k.Size > m.Size() {
		return fmt.Errorf("%w: backup %s has %d bytes, but the volume only %d", block.ErrInvalid, id, k.Size, m.Size())
	}
	u := &update{scan: scan{r: r, known: k, notify: progress}, mirror: m, work: newPipeline(ctx, r.workers)}
	defer u.work.stop()
	var mark sync.Once
	u.use = u.overwrite
	u.damage = func(d Damage) error {
		mark.Do(func() { _ = r.markSuspect(ctx, k) }) // the credentials may be read-only
		return fmt.Errorf("%w: backup %s: object %s %s (%d bytes at offset %d); make a new backup of the volume with --full",
			block.ErrCorrupt, id, d.Object, d.Problem, d.Length, d.Offset)
	}
	if err := u.loadBase(ctx, base); err != nil {
		return err
	}
	return u.apply(ctx, from)
}

// update is the state of one Update.
type update struct {
	scan
	mirror   Mirror
	work     *pipeline
	base     known
	baseRoot table // nil: unknown
}

func (u *update) loadBase(ctx context.Context, id string) (err error) {
	if id == "" {
		return nil
	}
	if u.base, err = u.r.loadFinished(ctx, id); err == nil && u.base.state == Finished {
		u.baseRoot, err = u.r.readRoot(ctx, u.base.id.group, *u.base.Root, u.base.Size)
	}
	// A deletion removes the manifest too, which can make the backup look unfinished.
	if isDamage(err) || errors.Is(err, block.ErrNotFound) || errors.Is(err, block.ErrPrecondition) {
		return nil
	}
	return err
}

func (u *update) apply(ctx context.Context, from int64) error {
	var root table
	err := u.read(ctx, u.id.group.key(rootPlace, *u.Root), func() (err error) {
		root, err = u.r.readRoot(ctx, u.id.group, *u.Root, u.Size)
		return err
	})
	if err := u.check(err, 0, u.Size); err != nil {
		return err
	}
	for shard := uint32(from / shardSize); int64(shard)*shardSize < u.mirror.Size(); shard++ {
		if u.baseRoot != nil && u.baseRoot[shard].hash == root[shard].hash {
			continue
		}
		if err := u.applyShard(ctx, shard, root); err != nil {
			return err
		}
	}
	if err := u.work.drain(); err != nil {
		return err
	}
	return u.report(u.Size)
}

func (u *update) applyShard(ctx context.Context, shard uint32, root table) error {
	start := int64(shard) * shardSize
	var want table
	if e, stored := root[shard]; stored {
		err := u.read(ctx, u.id.group.key(place(shard), e.ref), func() (err error) {
			want, err = u.r.readShard(ctx, u.id.group, shard, e.ref, u.Size)
			return err
		})
		if err := u.check(err, start, shardLength(u.Size, shard)); err != nil {
			return err
		}
	}
	have, err := u.present(ctx, shard)
	if err != nil {
		return err
	}
	slots := append(want.slots(), have.slots()...)
	slices.Sort(slots)
	for _, slot := range slices.Compact(slots) {
		chunk := u.chunkAt(start + int64(slot)*chunkSize)
		switch e, stored := want[slot]; {
		case !stored:
			err = u.work.add(func(ctx context.Context) error { return u.mirror.Zero(ctx, chunk) }, func() error { return u.reach(chunk) })
		case e.hash != have[slot].hash:
			err = u.addChunk(ctx, u.work, chunk.Offset, e)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// present returns the hashes of a shard's chunks that may be non-zero in the mirror.
func (u *update) present(ctx context.Context, shard uint32) (table, error) {
	if u.baseRoot == nil {
		return u.hashMirror(ctx, shard)
	}
	e, stored := u.baseRoot[shard]
	if !stored {
		return nil, nil
	}
	chunks, err := u.r.readShard(ctx, u.base.id.group, shard, e.ref, u.base.Size)
	if isDamage(err) {
		return u.hashMirror(ctx, shard)
	}
	return chunks, err
}

// hashMirror reads a shard of the mirror. A chunk with a lost block gets a hash that matches none.
func (u *update) hashMirror(ctx context.Context, shard uint32) (table, error) {
	if err := u.work.drain(); err != nil { // so that the offsets of the reports keep their order
		return nil, err
	}
	start := int64(shard) * shardSize
	allocated, err := u.mirror.Allocated(ctx, Range{start, shardLength(u.mirror.Size(), shard)})
	if err != nil {
		return nil, err
	}
	chunks, buffer, next := table{}, make([]byte, chunkSize), start
	for _, a := range allocated {
		for next = max(next, a.Offset/chunkSize*chunkSize); next < a.Offset+a.Length; next += chunkSize {
			data, slot := buffer[:u.chunkAt(next).Length], uint32((next-start)/chunkSize)
			err := u.mirror.ReadAt(ctx, data, next)
			if _, lost := errors.AsType[*LostError](err); lost {
				chunks[slot] = entry{}
			} else if err != nil {
				return nil, err
			} else if data = trimZeros(data); len(data) > 0 {
				chunks[slot] = entry{ref: ref{hash: u.r.codec.digest(data)}}
			}
			if err := u.reach(Range{Offset: start}); err != nil {
				return nil, err
			}
		}
	}
	return chunks, nil
}

func (u *update) chunkAt(offset int64) Range {
	return Range{offset, min(chunkSize, u.mirror.Size()-offset)}
}

// reach reports that all work before the end of a range is complete.
func (u *update) reach(r Range) error { return u.report(min(r.Offset+r.Length, u.Size)) }

// overwrite replaces a whole chunk of the mirror, and leaves holes for its 64 KiB units of zeros.
func (u *update) overwrite(ctx context.Context, data []byte, offset int64) error {
	sink := &holePuncher{Mirror: u.mirror, next: offset}
	if err := WriteSparse(ctx, sink, data, offset); err != nil {
		return err
	}
	return sink.zeroUpTo(ctx, offset+u.chunkAt(offset).Length)
}

// holePuncher zeroes the gaps between ascending writes.
type holePuncher struct {
	Mirror
	next int64
}

func (h *holePuncher) WriteAt(ctx context.Context, p []byte, offset int64) error {
	if err := h.zeroUpTo(ctx, offset); err != nil {
		return err
	}
	h.next = offset + int64(len(p))
	return h.Mirror.WriteAt(ctx, p, offset)
}

func (h *holePuncher) zeroUpTo(ctx context.Context, end int64) error {
	if end == h.next {
		return nil
	}
	return h.Zero(ctx, Range{h.next, end - h.next})
}
