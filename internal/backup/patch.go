package backup

import (
	"encoding/binary"
	"iter"
	"slices"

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
