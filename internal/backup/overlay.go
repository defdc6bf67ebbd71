package backup

import (
	"bytes"
	"context"
	"sync"
)

// overlay holds the patched blocks of one segment, from the download of their patches until their
// chunks take them. The upkeep limits those blocks to 40 MiB.
type overlay struct {
	within  shardRange
	wanted  []uint32 // ascending
	loading sync.WaitGroup

	mu     sync.Mutex
	blocks map[uint32][]byte
}

// addPatches starts the downloads of a segment's patches. The pipeline starts tasks in order, so a
// later one may wait for the overlay. Without keep, the overlay only knows which blocks are intact.
func (s *scan) addPatches(work *pipeline, shard uint32, patches []patch, keep bool) (*overlay, error) {
	o := &overlay{within: shardAt(s.Size, shard), wanted: blocksOf(patches), blocks: map[uint32][]byte{}}
	for _, p := range patches {
		var stored int64
		var readErr error
		o.loading.Add(1)
		err := work.add(func(ctx context.Context) error {
			defer o.loading.Done()
			var data [][]byte
			data, stored, readErr = s.readPatch(ctx, shard, p)
			o.mu.Lock()
			defer o.mu.Unlock()
			for i, d := range data {
				if o.blocks[p.blocks[i]] = nil; keep {
					o.blocks[p.blocks[i]] = bytes.Clone(d) // the rest of the patch can then be freed
				}
			}
			return nil
		}, func() error {
			s.progress.Stored += stored
			return s.check(readErr, o.within.ranges(p.blocks)...)
		})
		if err != nil {
			return nil, err
		}
	}
	return o, nil
}

// readPatch returns the verified data of the blocks that p names, and the patch's stored size.
func (s *scan) readPatch(ctx context.Context, shard uint32, p patch) (data [][]byte, stored int64, err error) {
	key := s.id.group.key(place(shard), p.ref)
	data, err = s.read(ctx, key, func() (_ [][]byte, err error) {
		var content []byte
		if content, stored, err = s.r.readData(ctx, s.id.group, place(shard), p.ref, int(p.bytes)); err != nil {
			return nil, err
		}
		return parsePatch(key, content, p.blocks)
	})
	return data, stored, err
}

// of returns the patched blocks in a range of the volume.
func (o *overlay) of(r Range) []uint32 {
	return between(o.wanted, uint32((r.Offset-o.within.Offset)/blockSize), blocksIn(uint32(r.end()-o.within.Offset)))
}

// take moves the patched blocks of a range into p, which begins with that range and may be nil. A
// block whose patch is unreadable becomes zeros. It returns how many bytes those are.
func (o *overlay) take(p []byte, r Range) (lost int64) {
	blocks := o.of(r)
	if len(blocks) == 0 {
		return 0
	}
	o.loading.Wait()
	o.mu.Lock()
	defer o.mu.Unlock()
	for i, n := range blocks {
		at := o.within.run(blocks[i : i+1])
		data, intact := o.blocks[n]
		if delete(o.blocks, n); !intact {
			lost += at.Length
		}
		if p != nil {
			to := p[at.Offset-r.Offset:][:at.Length]
			clear(to[copy(to, data):])
		}
	}
	return lost
}

// unpatched returns the parts of a range that do not come from patches.
func (o *overlay) unpatched(r Range) (list Ranges) {
	at := r.Offset
	for _, patched := range append(o.within.ranges(o.of(r)), Range{r.end(), 0}) {
		if patched.Offset > at {
			list = append(list, Range{at, patched.Offset - at})
		}
		at = patched.end()
	}
	return list
}
