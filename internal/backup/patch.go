package backup

import (
	"bytes"
	"cmp"
	"context"
	"encoding/binary"
	"iter"
	"slices"
	"sync"

	"github.com/gabion-storage/gabion/internal/block"
)

// A patch is an object with changed blocks of one segment. Blocks are numbered within their shard.
// See "Patches" in FORMAT.md.
const (
	// blockSize is also the unit in which an update compares and writes, and in which snapshots keep
	// old data.
	blockSize     = block.ChecksumBlock
	chunkBlocks   = chunkSize / blockSize
	segmentChunks = 64
	segmentBlocks = segmentChunks * chunkBlocks
	shardBlocks   = shardChunks * chunkBlocks
	shardSegments = shardChunks / segmentChunks

	patchedSize    = blockSize + 4 // a block and its number
	maxPatchBlocks = 512
)

// patch is the index's record of a patch.
type patch struct {
	entry
	blocks []uint32 // those that no later object has replaced; ascending and not empty
}

func (p patch) segment() uint32 { return p.blocks[0] / segmentBlocks }

// blocksIn returns the number of blocks that so many bytes touch.
func blocksIn(bytes uint32) uint32 { return (bytes + blockSize - 1) / blockSize }

// sealPatch returns the content of a patch. It appends to data, which holds the blocks.
func sealPatch(data []byte, blocks []uint32) []byte {
	for _, n := range blocks {
		data = binary.BigEndian.AppendUint32(data, n)
	}
	return data
}

// parsePatch returns the data of each wanted block. The result refers to content.
func parsePatch(key string, content []byte, wanted []uint32) ([][]byte, error) {
	count := len(content) / patchedSize
	numbers, found := content[count*blockSize:], make([][]byte, 0, len(wanted))
	for i := 0; i < count && len(found) < len(wanted); i++ {
		if binary.BigEndian.Uint32(numbers[4*i:]) == wanted[len(found)] {
			found = append(found, content[i*blockSize:][:blockSize])
		}
	}
	if len(content)%patchedSize != 0 || len(found) < len(wanted) {
		return nil, damaged(key, "lacks a block that the index names")
	}
	return found, nil
}

// runsOf yields the runs of consecutive numbers in an ascending list.
func runsOf(blocks []uint32) iter.Seq[[]uint32] {
	return func(yield func([]uint32) bool) {
		for len(blocks) > 0 {
			n := 1
			for n < len(blocks) && blocks[n] == blocks[0]+uint32(n) {
				n++
			}
			if !yield(blocks[:n]) {
				return
			}
			blocks = blocks[n:]
		}
	}
}

// shardRange is the part of a volume that one shard covers.
type shardRange Range

func shardAt(size int64, shard uint32) shardRange {
	return shardRange{int64(shard) * shardSize, shardLength(size, shard)}
}

// run returns the range of consecutive blocks. The volume's last block may be short.
func (s shardRange) run(blocks []uint32) Range {
	start := int64(blocks[0]) * blockSize
	return Range{s.Offset + start, min(int64(len(blocks))*blockSize, s.Length-start)}
}

// ranges returns the ranges of an ascending list of blocks.
func (s shardRange) ranges(blocks []uint32) (list Ranges) {
	for run := range runsOf(blocks) {
		list = append(list, s.run(run))
	}
	return list
}

// between returns the numbers of an ascending list that are at least first, and less than end.
func between(blocks []uint32, first, end uint32) []uint32 {
	i, _ := slices.BinarySearch(blocks, first)
	j, _ := slices.BinarySearch(blocks, end)
	return blocks[i:j]
}

func contains(blocks []uint32, n uint32) bool {
	_, found := slices.BinarySearch(blocks, n)
	return found
}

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

// upkeep decides how a backup stores the changes of a segment. Its two rules bound what a restore
// reads. See "Upkeep" in FORMAT.md.
type upkeep struct {
	// share returns how many of a chunk's blocks, in 256ths, patches may replace.
	share func(chunk int64) uint32
	// leastWeight is the size that a smaller patch counts as, because it costs a request too.
	leastWeight int64
}

// defaultUpkeep allows from 3/8 to 5/8 of a chunk. The limit varies, so that chunks which change at
// one rate are not all rewritten by the same backup.
func defaultUpkeep() upkeep {
	return upkeep{func(chunk int64) uint32 { return 96 + uint32(chunk*37%64) }, chunkSize / 2}
}

// fate is what a backup does with a chunk.
type fate uint8

const (
	kept    fate = iota // its object stays, and patches take any changes
	zeroed              // it reads as zeros
	changed             // the plan has yet to decide between kept and whole
	whole               // it is read and stored again
)

// segmentPlan is the work on one segment.
type segmentPlan struct {
	first   int64 // the number of its first chunk in the volume
	end     int64 // the chunk after its last step
	fates   [segmentChunks]fate
	changes []uint32 // the changed blocks, ascending
	patched []uint32 // the result: the blocks to store in new patches, ascending
}

func (p *segmentPlan) slot(i int) uint32 { return uint32(p.first%shardChunks) + uint32(i) }

func (p *segmentPlan) keeps(block uint32) bool {
	return p.fates[block/chunkBlocks%segmentChunks] == kept
}

// firstPending returns the first chunk that is not kept or has one of some blocks, or else the chunk
// after the segment.
func (p *segmentPlan) firstPending(blocks []uint32) int64 {
	i := 0
	for i < segmentChunks && p.fates[i] == kept && (len(blocks) == 0 || p.slot(i) < blocks[0]/chunkBlocks) {
		i++
	}
	return p.first + int64(i)
}

// decide completes a plan.
func (u upkeep) decide(p *segmentPlan, base shardIndex) {
	segment := p.slot(0) / segmentChunks
	old := base.patchesOf(segment, func(n uint32) bool { return !contains(p.changes, n) })
	oldBlocks := blocksOf(old)
	var budget int64
	for i := range p.fates {
		slot := p.slot(i)
		stored, changes := base.chunks[slot].bytes, inChunk(p.changes, slot)
		if p.fates[i] == changed {
			count := uint32(len(changes) + len(inChunk(oldBlocks, slot)))
			fits := len(changes) > 0 && changes[len(changes)-1]%chunkBlocks < blocksIn(stored)
			if p.fates[i] = whole; fits && count*chunkBlocks <= u.share(p.first+int64(i))*blocksIn(stored) {
				p.fates[i], p.patched = kept, append(p.patched, changes...)
			}
		}
		if p.fates[i] == kept {
			budget += int64(stored)
		}
	}
	u.merge(p, shardIndex{patches: old}.patchesOf(segment, p.keeps), budget)
}

// merge moves the blocks of the emptiest old patches into the new ones, if all patches together weigh
// more than the budget. If even that does not suffice, no patch remains.
func (u upkeep) merge(p *segmentPlan, old []patch, budget int64) {
	var oldWeight int64
	for _, o := range old {
		oldWeight += u.weight(o)
	}
	if oldWeight+u.weightOf(len(p.patched)) <= budget {
		return
	}
	slices.SortStableFunc(old, func(a, b patch) int {
		return cmp.Compare(int64(len(a.blocks))*u.weight(b), int64(len(b.blocks))*u.weight(a))
	})
	// The margin keeps the next backup from merging again.
	for ; len(old) > 0 && oldWeight+u.weightOf(len(p.patched)) > budget*3/4; old = old[1:] {
		oldWeight, p.patched = oldWeight-u.weight(old[0]), append(p.patched, old[0].blocks...)
	}
	if slices.Sort(p.patched); oldWeight+u.weightOf(len(p.patched)) <= budget {
		return
	}
	for _, n := range p.patched {
		p.fates[n/chunkBlocks%segmentChunks] = whole
	}
	p.patched = nil
}

func (u upkeep) weight(p patch) int64 { return max(u.leastWeight, int64(p.bytes)) }

// weightOf returns the weight of the patches that hold so many new blocks.
func (u upkeep) weightOf(blocks int) (sum int64) {
	for ; blocks > 0; blocks -= maxPatchBlocks {
		sum += max(u.leastWeight, int64(min(blocks, maxPatchBlocks))*patchedSize)
	}
	return sum
}
