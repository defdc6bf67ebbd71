package backup

import (
	"context"
	"slices"
)

// This file has the builder's work on a base that it may patch. It collects the changes of a
// segment, since the upkeep needs all of them to decide.

// touch notes a changed range, before the planner's steps for it arrive.
func (b *builder) touch(r Range) {
	passed := b.next * chunkSize
	if b.plan != nil {
		passed = min(passed, b.plan.first*chunkSize)
	}
	for len(b.touched) > 0 && b.touched[0].end() <= passed {
		b.touched = b.touched[1:]
	}
	b.touched = append(b.touched, r)
}

// collect adds a step of the open shard to the plans of its segments.
func (b *builder) collect(ctx context.Context, s step) error {
	for chunk := s.first; chunk < s.end; chunk++ {
		if first := chunk - chunk%segmentChunks; b.plan == nil || b.plan.first != first {
			if err := b.closeSegment(ctx); err != nil {
				return err
			}
			b.plan = &segmentPlan{first: first}
		}
		b.plan.fates[chunk%segmentChunks], b.planEnd = changed, chunk+1
		if s.zero {
			b.plan.fates[chunk%segmentChunks] = zeroed
		}
	}
	return nil
}

// closeSegment starts the work on the collected steps. The patches come first, so that the position
// in a checkpoint never passes a change that is not stored.
func (b *builder) closeSegment(ctx context.Context) error {
	p, end := b.plan, b.planEnd
	if p == nil {
		return nil
	}
	b.plan, p.changes = nil, b.changedBlocks(p.first)
	b.r.upkeep.decide(p, b.open)
	for rest := p.patched; len(rest) > 0; {
		u := patchUpload{patch: patch{blocks: slices.Clone(rest[:min(len(rest), maxPatchBlocks)])}, shard: b.shard, changes: p.changes}
		rest = rest[len(u.blocks):]
		u.next = min(end, p.firstPending(rest))
		err := b.work.add(
			func(ctx context.Context) error { return b.uploadPatch(ctx, &u) },
			func() error { return b.recordPatch(ctx, u) })
		if err != nil {
			return err
		}
	}
	for i, f := range p.fates {
		if chunk := p.first + int64(i); f != kept {
			if err := b.applyInShard(ctx, step{chunk, chunk + 1, f == zeroed}); err != nil {
				return err
			}
		}
	}
	return nil
}

// changedBlocks returns the touched blocks of the segment that begins with a chunk.
func (b *builder) changedBlocks(first int64) (blocks []uint32) {
	next, end := first*chunkBlocks, (first+segmentChunks)*chunkBlocks
	for _, r := range b.touched {
		for next = max(next, r.Offset/blockSize); next < end && next*blockSize < r.end(); next++ {
			blocks = append(blocks, uint32(next%shardBlocks))
		}
	}
	return blocks
}

// patchUpload is the work on one patch.
type patchUpload struct {
	patch
	shard          uint32
	changes        []uint32 // its other blocks only move from older patches
	next           int64    // the first chunk that has work left after it
	read, uploaded int64
}

// uploadPatch reads the blocks of a patch from the snapshot, and stores them. It runs concurrently.
func (b *builder) uploadPatch(ctx context.Context, u *patchUpload) (err error) {
	within := shardAt(b.snapshot.Size, u.shard)
	data, stored := make([]byte, 0, len(u.blocks)*patchedSize), make([]uint32, 0, len(u.blocks))
	for run := range runsOf(u.blocks) {
		r, buffer := within.run(run), data[len(data):][:len(run)*blockSize]
		clear(buffer[r.Length:])
		u.read += r.Length
		err := b.readAt(ctx, buffer[:r.Length], r.Offset)
		lost := LostIn(err)
		if err != nil && lost == nil {
			return err
		}
		for i, n := range run {
			switch {
			case !lost.overlaps(within.run(run[i : i+1])):
				data, stored = append(data, buffer[i*blockSize:][:blockSize]...), append(stored, n)
			case contains(u.changes, n):
				return err
			} // otherwise the block stays in its old patch, which has what the volume has lost
		}
	}
	if u.blocks = stored; len(stored) == 0 {
		return nil
	}
	content := sealPatch(data, stored)
	u.entry = entry{ref{b.backup.id.owner, b.r.codec.digest(content)}, uint32(len(content))}
	u.uploaded, err = b.writeData(ctx, place(u.shard), u.ref, content)
	return err
}

func (b *builder) recordPatch(ctx context.Context, u patchUpload) error {
	if len(u.blocks) > 0 {
		b.open.addPatch(u.patch)
	}
	b.next = max(b.next, u.next)
	return b.advance(ctx, u.read, u.uploaded)
}
