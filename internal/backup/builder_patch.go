package backup

import (
	"context"
	"slices"
)

// This file has the builder's work on a base that it may patch.

// addSegments starts the work on the steps of a shard. The upkeep needs all changes of a segment to decide.
func (b *builder) addSegments(ctx context.Context, s *shardBuild) error {
	var plans []*segmentPlan
	for _, st := range s.steps {
		for chunk := st.first; chunk < st.end; chunk++ {
			if first := chunk - chunk%segmentChunks; len(plans) == 0 || plans[len(plans)-1].first != first {
				plans = append(plans, &segmentPlan{first: first})
			}
			p := plans[len(plans)-1]
			if p.fates[chunk%segmentChunks], p.end = changed, chunk+1; st.zero {
				p.fates[chunk%segmentChunks] = zeroed
			}
		}
	}
	for _, p := range plans {
		if err := b.addSegment(ctx, s, p); err != nil {
			return err
		}
	}
	return nil
}

// addSegment starts the patches first, so that the position in a checkpoint never passes a change that
// is not stored.
func (b *builder) addSegment(ctx context.Context, s *shardBuild, p *segmentPlan) error {
	p.changes = s.changedBlocks(p.first)
	b.r.upkeep.decide(p, s.shardIndex)
	for rest := p.patched; len(rest) > 0; {
		u := patchUpload{patch: patch{blocks: slices.Clone(rest[:min(len(rest), maxPatchBlocks)])}, changes: p.changes}
		rest = rest[len(u.blocks):]
		next := min(p.end, p.firstPending(rest))
		err := b.work.add(func(ctx context.Context) error { return b.uploadPatch(ctx, s, &u) }, func() error {
			if len(u.blocks) > 0 {
				s.addPatch(u.patch)
			}
			b.pass(s, next)
			return b.advance(ctx, u.read, u.uploaded)
		})
		if err != nil {
			return err
		}
	}
	for i, f := range p.fates {
		if chunk := p.first + int64(i); f != kept {
			if err := b.addChunks(ctx, s, step{chunk, chunk + 1, f == zeroed}); err != nil {
				return err
			}
		}
	}
	return nil
}

// changedBlocks returns the touched blocks of the segment that begins with a chunk.
func (s *shardBuild) changedBlocks(first int64) (blocks []uint32) {
	next, end := first*chunkBlocks, (first+segmentChunks)*chunkBlocks
	for _, r := range s.touched {
		for next = max(next, r.Offset/blockSize); next < end && next*blockSize < r.end(); next++ {
			blocks = append(blocks, uint32(next%shardBlocks))
		}
	}
	return blocks
}

// patchUpload is the work on one patch.
type patchUpload struct {
	patch
	changes        []uint32 // its other blocks only move from older patches
	read, uploaded int64
}

// uploadPatch reads the blocks of a patch from the snapshot, and stores them. It runs concurrently.
func (b *builder) uploadPatch(ctx context.Context, s *shardBuild, u *patchUpload) (err error) {
	within := shardAt(b.snapshot.Size, s.number)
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
	u.uploaded, err = b.writeData(ctx, s, u.ref, content)
	return err
}
