package backup

import (
	"bytes"
	"context"
	"fmt"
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
