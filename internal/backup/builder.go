package backup

import (
	"bytes"
	"context"
	"fmt"
	"sync"
	"time"
)

// builder turns the base's index into the snapshot's, one shard at a time. Two processes may build
// the same backup at once.
type builder struct {
	creation
	checkpoint
	backup   known
	work     *pipeline
	buffers  chan []byte // unused chunk buffers
	savedAt  int64       // the value of read in the last checkpoint
	savedOn  time.Time
	uploads  sync.Map // from digest to *sharedUpload, in the open shard
	progress Progress
	damaged  damageSet // the objects that the finished index must not use

	// These serve a backup that may patch its base.
	patching bool
	touched  []Range      // the changes that may lie ahead
	plan     *segmentPlan // of the segment whose steps are being collected, or nil
	planEnd  int64        // the chunk after its last step
}

// sharedUpload stores the equal chunks of a shard, which have one name.
type sharedUpload struct {
	sync.Once
	err error
}

// build uploads the remaining chunks and the index, and returns the reference to its root.
func (b *builder) build(ctx context.Context) (ref, error) {
	b.buffers = make(chan []byte, b.r.workers)
	b.work, b.savedOn = newPipeline(ctx, b.r.workers), time.Now()
	err := b.applyChanges(ctx, b.backup.BaseSnapshotID, b.snapshot.Size)
	if err == nil {
		err = b.repair(ctx)
	}
	b.work.stop()
	var root ref
	if err == nil {
		root, err = b.writeIndex(ctx, rootPlace, b.root.encode())
	}
	if err != nil && b.read > b.savedAt {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), cleanupTimeout)
		defer cancel()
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
	p := planner{size: end, relative: since != "", next: b.next, do: func(s step) error { return b.apply(ctx, s) }}
	if b.patching = p.relative && b.backup.mayPatch(); b.patching {
		p.touch = b.touch
	}
	if from := b.next * chunkSize; from < p.size && since != b.snapshot.SnapshotID {
		if err := p.run(b.source.Changes(ctx, since, from)); err != nil {
			return err
		}
	}
	if err := ctx.Err(); err != nil { // a canceled source may have ended its changes early
		return err
	}
	return b.closeShard(ctx)
}

func (b *builder) apply(ctx context.Context, s step) error {
	for s.first < s.end {
		shard := uint32(s.first / shardChunks)
		end := min(s.end, (int64(shard)+1)*shardChunks)
		_, stored := b.root[shard]
		if !s.zero || stored || b.isOpen(shard) {
			if err := b.openShard(ctx, shard); err != nil {
				return err
			}
			apply := b.applyInShard
			if b.patching {
				apply = b.collect
			}
			if err := apply(ctx, step{s.first, end, s.zero}); err != nil {
				return err
			}
		}
		s.first = end
	}
	return nil
}

func (b *builder) applyInShard(ctx context.Context, s step) error {
	if s.zero {
		return b.work.add(nil, func() error {
			for chunk := s.first; chunk < s.end; chunk++ {
				b.open.setChunk(uint32(chunk%shardChunks), entry{})
			}
			b.next = max(b.next, s.end)
			return nil
		})
	}
	for chunk := s.first; chunk < s.end; chunk++ {
		c := chunkUpload{chunk: chunk, entry: b.open.chunks[uint32(chunk%shardChunks)]}
		err := b.work.add(
			func(ctx context.Context) error { return b.upload(ctx, &c) },
			func() error { return b.record(ctx, c) })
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
func (b *builder) upload(ctx context.Context, c *chunkUpload) (err error) {
	var buffer []byte
	select {
	case buffer = <-b.buffers:
	default:
		buffer = make([]byte, chunkSize)
	}
	defer func() { b.buffers <- buffer }()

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
	if hash := b.r.codec.digest(content); hash != c.entry.hash || b.isDamaged(uint32(c.chunk/shardChunks), c.entry.ref) {
		c.entry = entry{ref{b.backup.id.owner, hash}, uint32(len(content))}
		c.uploaded, err = b.writeData(ctx, place(c.chunk/shardChunks), c.entry.ref, content)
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
func (b *builder) writeData(ctx context.Context, p place, at ref, content []byte) (size int64, err error) {
	found, _ := b.uploads.LoadOrStore(at.hash, new(sharedUpload))
	u := found.(*sharedUpload)
	u.Do(func() { size, u.err = b.r.write(ctx, b.backup.id.group.key(p, at), content) })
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

// record enters an uploaded chunk in the index.
func (b *builder) record(ctx context.Context, c chunkUpload) error {
	b.open.setChunk(uint32(c.chunk%shardChunks), c.entry)
	b.next = max(b.next, c.chunk+1) // upkeep may rewrite a chunk that a resumed backup has passed
	return b.advance(ctx, c.read, c.uploaded)
}

// advance counts completed work, and saves it if that is due.
func (b *builder) advance(ctx context.Context, read, uploaded int64) error {
	b.read += read
	b.uploaded += uploaded
	b.progress.Data += read
	b.progress.Stored += uploaded
	// A large volume has large checkpoints. They stay below 1 % of the data. After a kill, a backup
	// rereads at most 24 MiB, or 5 KiB for each GiB of a volume with more than 3 TiB of data.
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

func (b *builder) isOpen(shard uint32) bool { return b.open.chunks != nil && b.shard == shard }

func (b *builder) openShard(ctx context.Context, shard uint32) (err error) {
	if b.isOpen(shard) {
		return nil
	}
	if err := b.closeShard(ctx); err != nil {
		return err
	}
	x := shardIndex{chunks: table{}}
	if e, ok := b.root[shard]; ok {
		if x, err = b.scan().readShard(ctx, shard, e.ref); isDamage(err) && !b.isDamaged(shard, e.ref) { // or else it was rebuilt
			if err := b.rebuildShard(ctx, shard); err != nil {
				return err
			}
			return b.openShard(ctx, shard)
		} else if err != nil {
			return err
		}
	}
	b.shard, b.open = shard, x
	return nil
}

// closeShard completes the open shard's chunks, and stores its index if that changed.
func (b *builder) closeShard(ctx context.Context) error {
	if err := b.closeSegment(ctx); err != nil {
		return err
	}
	if err := b.work.drain(); err != nil || b.open.chunks == nil {
		return err
	}
	if content := b.open.encode(); len(content) == 0 {
		delete(b.root, b.shard)
	} else if b.r.codec.digest(content) != b.root[b.shard].hash {
		at, err := b.writeIndex(ctx, place(b.shard), content)
		if err != nil {
			return err
		}
		b.root[b.shard] = entry{at, uint32(b.open.chunks.bytes())}
	}
	b.open = shardIndex{}
	b.uploads.Clear()
	return nil
}

func (b *builder) writeIndex(ctx context.Context, p place, content []byte) (ref, error) {
	at := ref{b.backup.id.owner, b.r.codec.digest(content)}
	size, err := b.r.write(ctx, b.backup.id.group.key(p, at), content)
	b.uploaded += size
	return at, err
}
