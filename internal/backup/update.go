package backup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"golang.org/x/sync/errgroup"

	"github.com/gabion-storage/gabion/internal/block"
)

// Mirror is a volume that Update makes equal to a backup. Calls are concurrent, and an Update
// gives each byte at most one value.
type Mirror interface {
	// ReadAt is as in Source.
	ReadAt(ctx context.Context, p []byte, offset int64) error
	// WriteAt writes whole blocks of 4 KiB within one chunk.
	WriteAt(ctx context.Context, p []byte, offset int64) error
	Zero(ctx context.Context, r Range) error
	// Allocated returns the parts of a range of at most 1 GiB that may be non-zero.
	Allocated(ctx context.Context, r Range) ([]Range, error)
	Size() int64
	// Preallocated reports whether zeros take space too.
	Preallocated() bool
	// Spend calls change, which takes some disk space for the chunk at an offset, if there is room.
	Spend(ctx context.Context, offset, space int64, change func() error) error
}

// UpdateOptions are the optional arguments of Update.
type UpdateOptions struct {
	// Base is a backup that the mirror equals wherever the two backups are equal. Without one, and
	// wherever its index is gone, Update reads all of the mirror's data.
	Base     string
	From     int64 // a Progress.Offset of an earlier attempt
	Progress ProgressFunc
}

// Update makes a mirror equal to a finished backup, followed by zeros. It downloads only the objects
// that differ, and without a base also every chunk that has patches. It writes only the blocks that
// differ or are lost. After an error, the mirror is a mix of both states.
func (r *Repository) Update(ctx context.Context, id string, m Mirror, o UpdateOptions) error {
	return r.update(ctx, id, m, o, nil)
}

// update is the state of one Update or Estimate.
type update struct {
	scan
	mirror   Mirror    // nil: the estimate is for a blank volume
	size     int64     // of the mirror
	estimate *Estimate // nil: write
	work     *pipeline
	base     known
	baseRoot table // nil: unknown
}

func (r *Repository) update(ctx context.Context, id string, m Mirror, o UpdateOptions, e *Estimate) error {
	k, err := r.loadFinished(ctx, id)
	if err != nil {
		return err
	}
	if k.state != Finished {
		return fmt.Errorf("%w: backup %s is incomplete: it lacks %v", block.ErrCorrupt, id, k.missing())
	}
	u := &update{scan: scan{r: r, known: k, from: o.From, notify: o.Progress}, mirror: m, size: k.Size, estimate: e, work: r.newPipeline(ctx)}
	defer u.work.stop()
	u.damage = func(d Damage, _ Ranges) error {
		_ = u.record(ctx) // the credentials may be read-only
		return fmt.Errorf("%w: backup %s: object %s %s (%s); back the volume up again", block.ErrCorrupt, id, d.Object, d.Problem, d.extent())
	}
	root, err := u.readRoot(ctx)
	if err != nil {
		return err
	}
	if m != nil {
		u.size = m.Size()
	}
	if u.Size > u.size {
		return fmt.Errorf("%w: backup %s has %d bytes, but the volume only %d", block.ErrInvalid, id, u.Size, u.size)
	}
	if err := u.loadBase(ctx, o.Base); err != nil {
		return err
	}
	ahead := r.newPipeline(ctx)
	defer ahead.stop()
	for shard := uint32(u.from / shardSize); int64(shard)*shardSize < u.size; shard++ {
		if (u.baseRoot != nil || m == nil) && u.baseRoot[shard].hash == root[shard].hash {
			continue
		}
		if err := u.fetchShard(ahead, shard, root[shard]); err != nil {
			return err
		}
	}
	if err := drain(ahead, u.work); err != nil {
		return err
	}
	return u.report(u.Size)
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

// fetchShard starts to read what a shard must have, and what it has. e is empty for a shard of zeros.
func (u *update) fetchShard(ahead *pipeline, shard uint32, e entry) error {
	var have shardIndex
	return ahead.fetch(func(ctx context.Context) (want shardIndex, err error) {
		var other errgroup.Group
		other.Go(func() (err error) {
			have, err = u.present(ctx, shard)
			return err
		})
		if e.bytes > 0 {
			want, err = u.readShard(ctx, shard, e.ref)
		}
		return want, cmp.Or(err, other.Wait())
	}, func(want shardIndex, err error) error {
		if err := u.check(err, Range(shardAt(u.Size, shard))); err != nil {
			return err
		}
		return u.addShard(shard, want, have)
	})
}

func (u *update) addShard(shard uint32, want, have shardIndex) (err error) {
	for segment := uint32(0); segment < shardSegments && err == nil; segment++ {
		chunks, patches := u.differences(shard, segment, want, have)
		err = u.addSegment(shard, chunks, patches)
	}
	if err != nil {
		return err
	}
	return u.work.add(nil, func() error { return u.report(min(int64(shard+1)*shardSize, u.Size)) })
}

// present returns the chunks of a shard that may be non-zero in the mirror, with the known hashes.
func (u *update) present(ctx context.Context, shard uint32) (shardIndex, error) {
	if e, stored := u.baseRoot[shard]; stored {
		if x, err := u.r.readShard(ctx, u.base.id.group, shard, e.ref, u.base.Size); !isDamage(err) {
			return x, err
		}
	} else if u.baseRoot != nil || u.mirror == nil {
		return shardIndex{}, nil
	}
	within, chunks := shardAt(u.size, shard), table{}
	allocated, err := u.mirror.Allocated(ctx, Range(within))
	for _, a := range allocated {
		for at := a.Offset / chunkSize * chunkSize; at < a.end(); at += chunkSize {
			chunks[uint32((at-within.Offset)/chunkSize)] = entry{}
		}
	}
	return shardIndex{chunks: chunks}, err
}

// addSegment starts the work on some chunks, and on the patches that they need.
func (u *update) addSegment(shard uint32, chunks []*chunkUpdate, patches []patch) (err error) {
	var o *overlay
	if u.estimate == nil {
		o, err = u.addPatches(u.work, shard, patches, true)
	} else {
		err = u.samplePatches(shard, patches)
	}
	for _, c := range chunks {
		if err == nil && (u.estimate == nil || u.samples(c)) {
			err = u.work.add(func(ctx context.Context) error { return u.change(ctx, c, o) }, func() error { return u.complete(c) })
		}
	}
	return err
}

// samples registers a chunk with the estimate, and reports whether it must be read.
func (u *update) samples(c *chunkUpdate) bool {
	if c.partial && u.estimate.Every > 0 { // its patches stand for it
		return false
	}
	return u.estimate.Reads(c.Offset, u.most(c))
}

// most returns an upper bound of the space that a chunk takes.
func (u *update) most(c *chunkUpdate) int64 {
	switch {
	case c.partial:
		return c.patched.bytes()
	case u.mirror == nil || !u.mirror.Preallocated():
		return min(c.Length, (int64(c.want.bytes)+holeSize-1)/holeSize*holeSize)
	case c.blank:
		return 0
	}
	return c.Length
}

// readMirror returns edits with the old content of a range.
func (u *update) readMirror(ctx context.Context, r Range, blank bool) (edits, error) {
	e := edits{offset: r.Offset, old: make([]byte, r.Length)}
	if blank {
		return e, nil
	}
	err := u.mirror.ReadAt(ctx, e.old, r.Offset)
	if e.lost = LostIn(err); e.lost != nil {
		return e, nil
	}
	return e, err
}

// change updates or estimates one chunk. An estimate has no overlay. If a download fails, the chunk
// stays as it is, and the task of that object reports the failure in order.
func (u *update) change(ctx context.Context, c *chunkUpdate, o *overlay) error {
	var all []edits
	var space int64
	for _, part := range c.parts() {
		e, err := u.readMirror(ctx, part, c.blank)
		if err != nil {
			return err
		}
		if !c.partial && c.want.bytes > 0 {
			if !c.blank && e.lost == nil && c.patched == nil && u.r.codec.digest(trimZeros(e.old)) == c.want.hash {
				return nil
			}
			e.new, c.downloaded, c.readErr = u.readChunk(ctx, c.Offset, c.want)
		}
		e.new = append(e.new, make([]byte, len(e.old)-len(e.new))...)
		switch {
		case c.readErr != nil:
			return nil //nolint:nilerr // complete reports it in order
		case u.estimate != nil:
			return u.sampleChunk(ctx, c, e)
		case o.take(e.new, part) > 0:
			return nil
		}
		e.find()
		all, space = append(all, e), space+e.space(u.mirror.Preallocated())
	}
	return u.mirror.Spend(ctx, c.Offset, space, func() error {
		for _, e := range all {
			if err := e.apply(ctx, u.mirror); err != nil {
				return err
			}
		}
		return nil
	})
}

func (u *update) complete(c *chunkUpdate) error {
	end := min(c.end(), u.Size)
	if err := u.check(c.readErr, Range{c.Offset, end - c.Offset}); err != nil {
		return err
	}
	if u.progress.Stored += c.downloaded; c.downloaded > 0 {
		u.progress.Data += end - c.Offset
	} else if c.partial {
		u.progress.Data += c.patched.bytes()
	}
	return u.report(end)
}

// chunkUpdate is the work on a chunk that may differ.
type chunkUpdate struct {
	Range
	want    entry  // empty: zeros
	blank   bool   // the mirror is known to have zeros
	patched Ranges // the blocks to take from patches
	partial bool   // the mirror is known to have all other blocks

	downloaded int64
	readErr    error // of the download
}

// parts returns the ranges that may differ.
func (c *chunkUpdate) parts() Ranges {
	if c.partial {
		return c.patched
	}
	return Ranges{c.Range}
}

// differences compares a segment of the wanted index with what the mirror is known to have. It
// returns the chunks that may differ, and the patches with the blocks that those need.
func (u *update) differences(shard, segment uint32, want, have shardIndex) (chunks []*chunkUpdate, _ []patch) {
	wanted, had := want.patchesOf(segment, everyBlock), have.patchesOf(segment, everyBlock)
	wantedBlocks, hadBlocks, equal := blocksOf(wanted), blocksOf(had), equalBlocks(wanted, had)
	var needed []uint32
	for slot := segment * segmentChunks; slot < (segment+1)*segmentChunks; slot++ {
		offset := int64(shard)*shardSize + int64(slot)*chunkSize
		old, present := have.chunks[slot]
		// Where the base has nothing, an earlier attempt may have written.
		c := &chunkUpdate{Range: Range{offset, min(chunkSize, u.size-offset)}, want: want.chunks[slot], blank: !present && u.baseRoot == nil}
		if !present && c.want.bytes == 0 || c.end() <= u.from {
			continue
		}
		blocks := inChunk(wantedBlocks, slot)
		unpatched := func(n uint32) bool { return !contains(blocks, n) }
		if c.partial = c.want.bytes > 0 && c.want.hash == old.hash && !slices.ContainsFunc(inChunk(hadBlocks, slot), unpatched); c.partial {
			blocks = slices.DeleteFunc(slices.Clone(blocks), func(n uint32) bool { return equal[n] })
		}
		if c.patched = shardAt(u.size, shard).ranges(blocks); !c.partial || c.patched != nil {
			chunks, needed = append(chunks, c), append(needed, blocks...)
		}
	}
	return chunks, want.patchesOf(segment, func(n uint32) bool { return contains(needed, n) })
}

// equalBlocks returns the blocks that two lists take from equal patches.
func equalBlocks(a, b []patch) map[uint32]bool {
	equal := map[uint32]bool{}
	for _, p := range a {
		for _, q := range b {
			for i := 0; p.hash == q.hash && i < len(p.blocks); i++ {
				equal[p.blocks[i]] = equal[p.blocks[i]] || contains(q.blocks, p.blocks[i])
			}
		}
	}
	return equal
}
