package backup

import (
	"bytes"
	"context"
	"fmt"
	"slices"
	"sync"
	"time"
)

// builder turns the base's index into the snapshot's. It works on several shards at once, but completes
// its work in order, so its checkpoint is valid between any two tasks. Two processes may build the same
// backup at once.
type builder struct {
	creation
	checkpoint
	backup   known
	work     *pipeline
	indexes  *pipeline // uploads the indexes that the checkpoint's root already names
	savedAt  int64     // the value of read in the last checkpoint
	savedOn  time.Time
	progress Progress
	damaged  damageSet // the objects that the finished index must not use
}

// sharedUpload stores the equal chunks of a shard, which have one name.
type sharedUpload struct {
	sync.Once
	err error
}

var chunkBuffers = sync.Pool{New: func() any { return new([chunkSize]byte) }}

// build uploads the remaining chunks and the index, and returns the reference to its root.
func (b *builder) build(ctx context.Context) (ref, error) {
	b.work, b.indexes, b.savedOn = b.r.newPipeline(ctx), b.r.newPipeline(context.WithoutCancel(ctx)), time.Now()
	defer b.indexes.stop()
	// The last checkpoint of a canceled backup needs the indexes that are in flight.
	defer context.AfterFunc(ctx, func() { time.AfterFunc(cleanupTimeout, b.indexes.cancel) })()
	err := b.applyChanges(ctx, b.backup.BaseSnapshotID, b.snapshot.Size)
	if err == nil {
		err = b.repair(ctx)
	}
	b.work.stop()
	var root ref
	if err == nil {
		content := b.root.encode()
		root = ref{b.backup.id.owner, b.r.codec.digest(content)}
		var size int64
		size, err = b.r.write(ctx, b.backup.id.group.key(rootPlace, root), content)
		b.uploaded += size
	}
	if err != nil && b.read > b.savedAt {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), cleanupTimeout)
		defer cancel()
		context.AfterFunc(ctx, b.indexes.cancel)
		_ = b.save(ctx) // otherwise the next attempt resumes from the previous checkpoint
	}
	return root, err
}

// applyChanges stores the changes from the chunk b.next to the offset end.
func (b *builder) applyChanges(ctx context.Context, since string, end int64) error {
	if err := b.report(b.next * chunkSize); err != nil {
		return err
	}
	if since != "" {
		if ok, err := b.source.Comparable(ctx, since); err != nil {
			return err
		} else if !ok {
			since = ""
		}
	}
	return b.store(ctx, planner{size: end, relative: since != "", next: b.next}, func(p *planner) error {
		if from := b.next * chunkSize; from < end && since != b.snapshot.SnapshotID {
			return p.run(b.source.Changes(ctx, since, from))
		}
		return nil
	})
}

// addChunks starts the work on one step of a shard.
func (b *builder) addChunks(ctx context.Context, s *shardBuild, st step) error {
	if st.zero {
		return b.work.add(nil, func() error {
			for chunk := st.first; chunk < st.end; chunk++ {
				s.setChunk(uint32(chunk%shardChunks), entry{})
			}
			b.pass(s, st.end)
			return nil
		})
	}
	for chunk := st.first; chunk < st.end; chunk++ {
		c := chunkUpload{chunk: chunk, entry: s.chunks[uint32(chunk%shardChunks)]}
		err := b.work.add(func(ctx context.Context) error { return b.upload(ctx, s, &c) }, func() error {
			s.setChunk(uint32(chunk%shardChunks), c.entry)
			b.pass(s, chunk+1)
			return b.advance(ctx, c.read, c.uploaded)
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// chunkUpload is the work on one chunk.
type chunkUpload struct {
	chunk          int64
	entry          entry // the base's at first, and then the snapshot's; zero for a hole
	read, uploaded int64
}

// upload reads a chunk, and stores it unless it is zero or equals the base's. It runs concurrently.
func (b *builder) upload(ctx context.Context, s *shardBuild, c *chunkUpload) (err error) {
	buffer := chunkBuffers.Get().(*[chunkSize]byte)
	defer chunkBuffers.Put(buffer)

	offset := c.chunk * chunkSize
	c.read = min(chunkSize, b.snapshot.Size-offset)
	if err := b.readAt(ctx, buffer[:c.read], offset); err != nil {
		return err
	}
	content := trimZeros(buffer[:c.read])
	if len(content) == 0 {
		c.entry = entry{}
		return nil
	}
	if hash := b.r.codec.digest(content); hash != c.entry.hash || b.isDamaged(s.number, c.entry.ref) {
		c.entry = entry{ref{b.backup.id.owner, hash}, uint32(len(content))}
		c.uploaded, err = b.writeData(ctx, s, c.entry.ref, content)
	}
	return err
}

func (b *builder) readAt(ctx context.Context, p []byte, offset int64) error {
	if err := b.source.ReadAt(ctx, p, offset); err != nil {
		return fmt.Errorf("reading snapshot %s at offset %d: %w", b.snapshot.SnapshotName, offset, err)
	}
	return nil
}

// writeData stores an object, or waits for the call that stores an equal one. Some services refuse
// a second write to a name within a second.
func (b *builder) writeData(ctx context.Context, s *shardBuild, at ref, content []byte) (size int64, err error) {
	found, _ := s.uploads.LoadOrStore(at.hash, new(sharedUpload))
	u := found.(*sharedUpload)
	u.Do(func() { size, u.err = b.r.write(ctx, b.backup.id.group.key(place(s.number), at), content) })
	return size, u.err
}

// trimZeros returns data without its trailing zeros.
func trimZeros(data []byte) []byte {
	var zeros [4096]byte
	for len(data) >= len(zeros) && bytes.Equal(data[len(data)-len(zeros):], zeros[:]) {
		data = data[:len(data)-len(zeros)]
	}
	return bytes.TrimRight(data, "\x00")
}

// pass updates the checkpoint after a task has changed a shard's index, and has finished the chunks before next.
func (b *builder) pass(s *shardBuild, next int64) {
	b.shard, b.open = s.number, s.shardIndex
	b.next = max(b.next, next) // upkeep may rewrite a chunk that a resumed backup has passed
}

// advance counts completed work, and saves it if that is due.
func (b *builder) advance(ctx context.Context, read, uploaded int64) error {
	b.read += read
	b.uploaded += uploaded
	b.progress.Data += read
	b.progress.Stored += uploaded
	// A large volume has large checkpoints. They stay below 1 % of the data. After a kill, a backup
	// rereads its window, and 16 MiB, or 5 KiB for each GiB of a volume with more than 3 TiB of data.
	due := b.read-b.savedAt >= max(b.r.checkpointEvery, 100*entrySize*int64(len(b.root)))
	if due && time.Since(b.savedOn) >= b.r.checkpointPause {
		if err := b.save(ctx); err != nil {
			return err
		}
	}
	return b.report(b.next * chunkSize)
}

// save writes a checkpoint. It is also where a backup notices that it was deleted.
func (b *builder) save(ctx context.Context) error {
	if err := b.indexes.drain(); err != nil {
		return err
	}
	if err := b.r.checkAlive(ctx, b.backup.id); err != nil {
		return err
	}
	size, err := b.r.writeCheckpoint(ctx, b.backup, b.checkpoint)
	if err == nil {
		b.savedAt, b.savedOn = b.read, time.Now()
		b.uploaded += size
	}
	return err
}

func (b *builder) report(offset int64) error {
	b.progress.ID, b.progress.Size = b.backup.id.String(), b.snapshot.Size
	b.progress.Offset = min(offset, b.snapshot.Size)
	return b.options.Progress.Report(b.progress)
}

// addIndex starts the upload of a shard's index.
func (b *builder) addIndex(p place, content []byte) (ref, error) {
	at := ref{b.backup.id.owner, b.r.codec.digest(content)}
	var size int64
	return at, b.indexes.add(func(ctx context.Context) (err error) {
		size, err = b.r.write(ctx, b.backup.id.group.key(p, at), content)
		return err
	}, func() error {
		b.uploaded += size
		return nil
	})
}

// The rest of this file has the builder's work on a base that it may patch.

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
