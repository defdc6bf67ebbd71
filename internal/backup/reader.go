package backup

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"

	"golang.org/x/sync/errgroup"
	"golang.org/x/sync/semaphore"

	"github.com/gabion-storage/gabion/internal/block"
)

// readAhead is how many chunks a Reader downloads ahead of sequential reads.
const readAhead = 16

// Reader reads a backup in any order, and downloads only the objects that it needs. It is safe for
// concurrent use. Its caches hold at most about 256 MiB.
type Reader struct {
	Backup
	scan *scan // is not changed, because only its methods that read are used
	root table

	ctx        context.Context // of the downloads, which several reads may share
	cancel     context.CancelFunc
	background sync.WaitGroup
	downloads  *semaphore.Weighted
	last       atomic.Int64 // the chunk in which the latest read ended
	recorded   sync.Map     // has the keys of the damaged objects
	recording  sync.Mutex

	indexes cache[uint32, shardIndex] // by shard
	chunks  cache[int64, []byte]      // by number
	patches cache[int64, [][]byte]    // by the offset of the first block
}

// OpenReader opens a finished or incomplete backup, until ctx ends. The caller closes the result.
func (r *Repository) OpenReader(ctx context.Context, id string) (*Reader, error) {
	k, err := r.loadFinished(ctx, id)
	if err != nil {
		return nil, err
	}
	root, err := r.check(ctx, k, func([]uint32) []uint32 { return nil }, nil)
	if err != nil {
		return nil, err
	}
	rd := &Reader{Backup: k.public(), scan: &scan{r: r, known: k}, root: root, downloads: semaphore.NewWeighted(maxWindow)}
	rd.ctx, rd.cancel = context.WithCancel(ctx)
	// One chunk may need all patches of its segment.
	rd.indexes.limit, rd.chunks.limit, rd.patches.limit = 32<<20, 2*readAhead*chunkSize, segmentSize
	return rd, nil
}

// Close ends the downloads. No read may be running.
func (rd *Reader) Close() {
	rd.cancel()
	rd.background.Wait()
}

// ReadAt fills p from an offset within the backup. It fails if any of those bytes is damaged or missing.
func (rd *Reader) ReadAt(p []byte, offset int64) error {
	r := Range{offset, int64(len(p))}
	if offset < 0 || r.end() > rd.Size {
		return fmt.Errorf("%w: %d bytes at offset %d exceed backup %s", block.ErrInvalid, r.Length, offset, rd.ID)
	}
	if rd.Missing.overlaps(r) {
		return fmt.Errorf("%w: backup %s lacks a part of the %d bytes at offset %d, which the volume had lost", block.ErrCorrupt, rd.ID, r.Length, offset)
	}
	last := (r.end() - 1) / chunkSize
	if previous := rd.last.Swap(last); previous < last && previous >= offset/chunkSize-1 {
		for chunk := last + 1; chunk <= last+readAhead && chunk*chunkSize < rd.Size; chunk++ {
			// The read of that chunk reports an error.
			rd.background.Go(func() { _ = rd.readInChunk(nil, Range{chunk * chunkSize, min(chunkSize, rd.Size-chunk*chunkSize)}) })
		}
	}
	var parts errgroup.Group
	for at := offset; at < r.end(); at += chunkSize - at%chunkSize {
		part := Range{at, min(chunkSize-at%chunkSize, r.end()-at)}
		parts.Go(func() error { return rd.readInChunk(p[at-offset:][:part.Length], part) })
	}
	return parts.Wait()
}

// readInChunk reads a range within one chunk into p. If p is nil, it only downloads the range.
func (rd *Reader) readInChunk(p []byte, r Range) error {
	shard := uint32(r.Offset / shardSize)
	x, err := rd.index(shard)
	if err != nil {
		return err
	}
	base := int64(shard) * shardSize
	first, end := uint32((r.Offset-base)/blockSize), blocksIn(uint32(r.end()-base))
	var downloads errgroup.Group
	var chunk []byte
	blocks, unpatched := make([][]byte, end-first), int(end-first)
	for _, patch := range x.patches {
		wanted := between(patch.blocks, first, end)
		if unpatched -= len(wanted); len(wanted) == 0 {
			continue
		}
		downloads.Go(func() error {
			data, err := rd.download(&rd.patches, base+int64(patch.blocks[0])*blockSize, func() ([][]byte, int64, error) {
				data, _, err := rd.scan.readPatch(rd.ctx, shard, patch)
				return data, int64(patch.bytes), err
			})
			skipped, _ := slices.BinarySearch(patch.blocks, first)
			for i := 0; i < len(wanted) && err == nil && p != nil; i++ {
				blocks[wanted[i]-first] = bytes.Clone(data[skipped+i]) // the cache can then free the patch
			}
			return err
		})
	}
	if e := x.chunks[first/chunkBlocks]; unpatched > 0 && int64(e.bytes) > r.Offset%chunkSize {
		downloads.Go(func() (err error) {
			chunk, err = rd.download(&rd.chunks, r.Offset/chunkSize, func() ([]byte, int64, error) {
				data, _, err := rd.scan.readChunk(rd.ctx, r.Offset, e)
				return data, int64(max(e.bytes, blockSize)), err
			})
			return err
		})
	}
	if err := downloads.Wait(); err != nil || p == nil {
		return err
	}
	clear(p[copy(p, chunk[min(r.Offset%chunkSize, int64(len(chunk))):]):])
	for i, data := range blocks {
		if at := base + int64(first+uint32(i))*blockSize - r.Offset; data != nil {
			copy(p[max(at, 0):], data[max(-at, 0):])
		}
	}
	return nil
}

// Extent returns the length of a range at an offset that either is a hole throughout, or has none.
func (rd *Reader) Extent(offset int64) (length int64, hole bool, err error) {
	shard := uint32(offset / shardSize)
	x, err := rd.index(shard)
	isHole := func(at int64) bool {
		return x.chunks[uint32(at%shardSize/chunkSize)].bytes == 0 && !rd.Missing.overlaps(Range{at, chunkSize})
	}
	end, limit := offset-offset%chunkSize, Range(shardAt(rd.Size, shard)).end()
	for hole = isHole(end); end < limit && isHole(end) == hole; {
		end += chunkSize
	}
	return min(end, limit) - offset, hole, err
}

func (rd *Reader) index(shard uint32) (shardIndex, error) {
	e, stored := rd.root[shard]
	if !stored {
		return shardIndex{}, nil
	}
	return rd.download(&rd.indexes, shard, func() (shardIndex, int64, error) {
		x, err := rd.scan.readShard(rd.ctx, shard, e.ref)
		return x, 3 * int64(len(x.encode())), err // about its size in memory
	})
}

// download returns an object through a cache. It records damage in the background, because that reads the
// indexes of all the volume's backups.
func (rd *Reader) download[K comparable, V any](c *cache[K, V], key K, read func() (_ V, weight int64, _ error)) (V, error) {
	return c.get(key, func() (value V, weight int64, err error) {
		if err := rd.downloads.Acquire(rd.ctx, 1); err != nil {
			return value, 0, err
		}
		defer rd.downloads.Release(1)
		value, weight, err = read()
		if d, ok := errors.AsType[*damageError](err); ok {
			if _, again := rd.recorded.Swap(d.key, true); !again {
				rd.background.Go(func() { rd.record(d.key) })
			}
		}
		return value, weight, err
	})
}

// record runs one at a time, because two finders that write one suspect record at once can lose a key.
func (rd *Reader) record(key string) {
	rd.recording.Lock()
	defer rd.recording.Unlock()
	s := scan{r: rd.scan.r, known: rd.scan.known, found: damageSet{key: true}}
	_ = s.record(rd.ctx) // the credentials may be read-only
}
