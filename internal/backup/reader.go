package backup

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"

	"golang.org/x/sync/semaphore"

	"github.com/gabion-storage/gabion/internal/block"
)

const (
	// readAhead is how many chunks a Reader downloads ahead of sequential reads.
	readAhead = 16
	// readerDownloads bounds a Reader's downloads. It covers the chunks of a live restore's three windows, so
	// that failing pieces cannot take the turns of the others.
	readerDownloads = 3 * maxWindow
)

// ReadCache keeps what some Readers have downloaded. It holds at most about 256 MiB.
type ReadCache struct {
	indexes cache[cacheKey, shardIndex] // by shard
	chunks  cache[cacheKey, []byte]     // by number
	patches cache[cacheKey, [][]byte]   // by the offset of the first block
}

type cacheKey struct {
	reader block.UUID // a pointer would keep a closed Reader in memory
	number int64
}

// NewReadCache returns an empty cache.
func NewReadCache() *ReadCache {
	c := &ReadCache{}
	// One chunk may need all patches of its segment.
	c.indexes.limit, c.chunks.limit, c.patches.limit = 32<<20, 2*readAhead*chunkSize, segmentSize
	return c
}

// Reader reads a backup in any order, and downloads only the objects that it needs. It is safe for
// concurrent use.
type Reader struct {
	Backup
	scan  *scan // is not changed, because only its methods that read are used
	root  table
	cache *ReadCache
	key   block.UUID // in the cache

	ctx        context.Context // of the downloads, which several reads may share
	cancel     context.CancelFunc
	background sync.WaitGroup
	downloads  *semaphore.Weighted
	last       atomic.Int64 // the chunk in which the latest read ended
	recorded   sync.Map     // has the keys of the damaged objects
	recording  sync.Mutex
}

// OpenReader opens a finished or incomplete backup, until ctx ends or the caller closes the result.
func (r *Repository) OpenReader(ctx context.Context, id string, cache *ReadCache) (*Reader, error) {
	k, err := r.loadFinished(ctx, id)
	if err != nil {
		return nil, err
	}
	root, err := r.check(ctx, k, func([]uint32) []uint32 { return nil }, nil)
	if err != nil {
		return nil, err
	}
	rd := &Reader{Backup: k.public(), scan: &scan{r: r, known: k, badSectors: true}, root: root, cache: cache, key: block.NewUUID(), downloads: semaphore.NewWeighted(readerDownloads)}
	rd.ctx, rd.cancel = context.WithCancel(ctx)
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
			rd.background.Go(func() { rd.readInChunk(nil, Range{chunk * chunkSize, min(chunkSize, rd.Size-chunk*chunkSize)}) })
		}
	}
	return cmp.Or(rd.read(p, r)...)
}

// Fetch reads a range of whole blocks within a finished backup. It fails only for an outage, and
// lists damaged blocks in the result.
func (rd *Reader) Fetch(r block.Range) (block.Piece, error) {
	length, hole, err := rd.Extent(r.Offset)
	if err != nil && !isDamage(err) {
		return block.Piece{}, err
	}
	if err == nil && hole && length >= r.Length {
		return block.Piece{Range: block.Range{Offset: r.Offset, Length: length}}, nil
	}
	piece := block.Piece{Range: r, Data: make([]byte, r.Length)}
	for i, err := range rd.read(piece.Data, Range(r)) {
		if err != nil && !isDamage(err) {
			return block.Piece{}, err
		} else if err != nil {
			piece.Damaged = piece.Damaged.With(block.Range{Offset: r.Offset + int64(i)*blockSize, Length: blockSize}.Set())
			if piece.Damage == nil {
				piece.Damage = fmt.Errorf("backup %s: %w", rd.ID, err)
			}
		}
	}
	var written rangeSink
	err = WriteSparse(rd.ctx, &written, piece.Data, r.Offset)
	piece.Written = block.RangeSet(written).Without(piece.Damaged)
	return piece, err
}

// rangeSink is a Sink that notes where it is written. Its writes must ascend, and not touch.
type rangeSink block.RangeSet

func (s *rangeSink) WriteAt(_ context.Context, p []byte, offset int64) error {
	*s = append(*s, offset, offset+int64(len(p)))
	return nil
}

// Bound adds about the most that some ranges can take to an estimate. It needs only the root, and
// assumes that the data of a shard is spread evenly.
func (rd *Reader) Bound(e *Estimate, ranges block.RangeSet) {
	step := min(e.Unit, shardSize)
	for r := range ranges.All() {
		for at := r.Offset; at < r.End(); at += step - at%step {
			shard := uint32(at / shardSize)
			e.Add(at, min(step-at%step, r.End()-at)*int64(rd.root[shard].bytes)/shardLength(rd.Size, shard))
		}
	}
}

// read fills p with a range, and returns the result for each block that the range touches.
func (rd *Reader) read(p []byte, r Range) []error {
	results := make([]error, (r.end()+blockSize-1)/blockSize-r.Offset/blockSize)
	var parts sync.WaitGroup
	for at := r.Offset; at < r.end(); at += chunkSize - at%chunkSize {
		part := Range{at, min(chunkSize-at%chunkSize, r.end()-at)}
		parts.Go(func() {
			copy(results[at/blockSize-r.Offset/blockSize:], rd.readInChunk(p[at-r.Offset:][:part.Length], part))
		})
	}
	parts.Wait()
	return results
}

// readInChunk is read for a range within one chunk. If p is nil, it only downloads the range.
func (rd *Reader) readInChunk(p []byte, r Range) []error {
	shard := uint32(r.Offset / shardSize)
	base := int64(shard) * shardSize
	first, end := uint32((r.Offset-base)/blockSize), blocksIn(uint32(r.end()-base))
	x, err := rd.index(shard)
	results := slices.Repeat([]error{err}, int(end-first))
	var downloads sync.WaitGroup
	blocks, unpatched := make([][]byte, end-first), int(end-first)
	for _, patch := range x.patches {
		wanted := between(patch.blocks, first, end)
		if unpatched -= len(wanted); len(wanted) == 0 {
			continue
		}
		downloads.Go(func() {
			data, err := rd.download(&rd.cache.patches, base+int64(patch.blocks[0])*blockSize, func() ([][]byte, int64, error) {
				data, _, err := rd.scan.readPatch(rd.ctx, shard, patch)
				return data, int64(patch.bytes), err
			})
			skipped, _ := slices.BinarySearch(patch.blocks, first)
			for i, n := range wanted {
				if results[n-first] = err; err == nil {
					blocks[n-first] = bytes.Clone(data[skipped+i]) // the cache can then free the patch
				}
			}
		})
	}
	var chunk []byte
	e := x.chunks[first/chunkBlocks]
	if unpatched > 0 && int64(e.bytes) > r.Offset%chunkSize {
		chunk, err = rd.download(&rd.cache.chunks, r.Offset/chunkSize, func() ([]byte, int64, error) {
			data, _, err := rd.scan.readChunk(rd.ctx, r.Offset, e)
			return data, int64(max(e.bytes, blockSize)), err
		})
	}
	if downloads.Wait(); p == nil {
		return nil
	}
	clear(p[copy(p, chunk[min(r.Offset%chunkSize, int64(len(chunk))):]):])
	for i, data := range blocks {
		if n := first + uint32(i); data != nil {
			at := base + int64(n)*blockSize - r.Offset
			copy(p[max(at, 0):], data[max(-at, 0):])
		} else if n%chunkBlocks < blocksIn(e.bytes) {
			results[i] = cmp.Or(results[i], err)
		}
	}
	return results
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
	return rd.download(&rd.cache.indexes, int64(shard), func() (shardIndex, int64, error) {
		x, err := rd.scan.readShard(rd.ctx, shard, e.ref)
		return x, 3 * int64(len(x.encode())), err // about its size in memory
	})
}

// download returns an object through a cache. It records damage in the background, because that reads the
// indexes of all the volume's backups.
func (rd *Reader) download[V any](c *cache[cacheKey, V], number int64, read func() (_ V, weight int64, _ error)) (V, error) {
	return c.get(cacheKey{rd.key, number}, func() (value V, weight int64, err error) {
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
