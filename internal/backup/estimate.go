package backup

import (
	"bytes"
	"context"
	"math/rand/v2"
	"slices"
	"sync"
)

// Estimate adds up the disk space that writing some chunks takes.
type Estimate struct {
	Unit int64 // divides the volume into parts; a multiple of 1 MiB
	// Every selects one of so many chunks for reading, so 1 is exact. With 0 none is read, and the
	// result is an upper bound.
	Every int64
	Bytes map[int64]int64 // the result, by part

	mu           sync.Mutex
	random       rand.PCG // so that no period of the data matches Every
	seen, chosen int64
}

// Reads registers a chunk that takes at most some bytes. If it returns true, the caller reads the
// chunk and calls Add. Calls must not overlap.
func (e *Estimate) Reads(offset, most int64) bool {
	if e.Every == 0 || most == 0 {
		e.Add(offset, most)
		return false
	}
	if e.seen%e.Every == 0 {
		e.chosen = e.seen + rand.New(&e.random).Int64N(e.Every)
	}
	e.seen++
	return e.seen-1 == e.chosen
}

// Add counts the space of a chunk, and of those that it stands for. Calls may be concurrent.
func (e *Estimate) Add(offset, bytes int64) {
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.Bytes == nil {
		e.Bytes = map[int64]int64{}
	}
	e.Bytes[offset/e.Unit] += bytes * max(1, e.Every)
}

// WriteAt implements Sink. It counts p.
func (e *Estimate) WriteAt(_ context.Context, p []byte, offset int64) error {
	e.Add(offset, int64(len(p)))
	return nil
}

// Estimate finds the space that Update would take in a mirror whose old content stays in a snapshot.
// If m is nil, it finds that of Restore, which is also the most for a thin mirror.
func (r *Repository) Estimate(ctx context.Context, id string, m Mirror, o UpdateOptions, e *Estimate) error {
	return r.update(ctx, id, m, o, e)
}

// samplePatches verifies some patches, and adds the space that their blocks take in a mirror.
// Patches are sampled by themselves, because a single chunk may need all patches of its segment.
func (u *update) samplePatches(shard uint32, patches []patch) error {
	within := shardAt(u.Size, shard)
	for _, p := range patches {
		if u.estimate.Every == 0 || !u.estimate.Reads(within.Offset, int64(p.bytes)) {
			continue
		}
		var readErr error
		err := u.work.add(func(ctx context.Context) error {
			var data [][]byte
			if data, _, readErr = u.readPatch(ctx, shard, p); readErr != nil || u.mirror == nil {
				return nil //nolint:nilerr // it is reported in order
			}
			for run := range runsOf(p.blocks) {
				e, err := u.readMirror(ctx, within.run(run), false)
				if err != nil {
					return err
				}
				e.new, data = slices.Concat(data[:len(run)]...)[:len(e.old)], data[len(run):]
				for at := 0; at < len(e.new); at += blockSize {
					e.compare(at, min(at+blockSize, len(e.new)), Range{})
				}
				u.estimate.Add(e.offset, e.space(u.mirror.Preallocated()))
			}
			return nil
		}, func() error { return u.check(readErr, within.ranges(p.blocks)...) })
		if err != nil {
			return err
		}
	}
	return nil
}

// sampleChunk adds the space that a chunk's own blocks take. e has those, and the mirror's content.
func (u *update) sampleChunk(ctx context.Context, c *chunkUpdate, e edits) error {
	for _, r := range c.patched {
		at := r.Offset - c.Offset
		if u.mirror == nil { // assume that they are not zero
			copy(e.new[at:], bytes.Repeat([]byte{1}, int(r.Length)))
		} else {
			copy(e.new[at:], e.old[at:][:r.Length])
		}
	}
	if u.mirror == nil {
		return WriteSparse(ctx, u.estimate, e.new, c.Offset)
	}
	e.find()
	u.estimate.Add(c.Offset, e.space(u.mirror.Preallocated()))
	return nil
}
