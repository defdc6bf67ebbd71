package block

import (
	"fmt"
	"iter"
	"math/bits"
)

const (
	// FillBlock is the granularity at which a Fill compares, shares and punches, in bytes.
	FillBlock = 4096
	// MaxFill is the longest range of a Fill, in bytes.
	MaxFill = fillBlocks * FillBlock

	fillBlocks = 256
)

// Fill gives a range of a replica its content, in as little space as possible. The replica keeps
// the blocks that are already equal, punches out zeros, reflinks the blocks that a related volume
// on its disk has at the same offset, and writes the rest.
//
// The range is undefined until the fill succeeds, so the replica must not be in sync.
type Fill struct {
	Generation     Generation
	Sequence       Sequence
	Offset, Length int64    // multiples of FillBlock; Length is at most MaxFill
	Data           []byte   // Length bytes, or nil for zeros
	Skip           BlockSet // blocks to leave unchanged
	Dirty          bool     // set the range's dirty bits even if nothing changes
}

// Validate returns ErrInvalid if the range or the data breaks the rules at their fields.
func (f *Fill) Validate() error {
	if f.Offset < 0 || f.Offset%FillBlock != 0 || f.Length <= 0 || f.Length > MaxFill || f.Length%FillBlock != 0 ||
		f.Data != nil && int64(len(f.Data)) != f.Length {
		return fmt.Errorf("%w: a fill of %d bytes at %d with %d bytes of data", ErrInvalid, f.Length, f.Offset, len(f.Data))
	}
	return nil
}

// Blocks returns the blocks of the range that are not skipped.
func (f *Fill) Blocks() BlockSet { return BlocksBetween(0, f.Length).Without(f.Skip) }

// BlockSet is a bitmap of the blocks of a Fill. Its methods identify a block by its position in
// bytes from the start of the range.
type BlockSet [fillBlocks / 64]uint64

// BlocksBetween returns the set of the blocks in [start, end).
func BlocksBetween(start, end int64) (s BlockSet) {
	for at := start; at < end; at += FillBlock {
		s.Add(at)
	}
	return s
}

// Add inserts a block.
func (s *BlockSet) Add(at int64) { s[at/FillBlock/64] |= 1 << (at / FillBlock % 64) }

// Has reports whether the set contains a block.
func (s BlockSet) Has(at int64) bool { return s[at/FillBlock/64]>>(at/FillBlock%64)&1 != 0 }

// Empty reports whether the set has no blocks.
func (s BlockSet) Empty() bool { return s == BlockSet{} }

// Bytes returns the total size of the blocks.
func (s BlockSet) Bytes() (n int64) {
	for _, word := range s {
		n += int64(bits.OnesCount64(word)) * FillBlock
	}
	return n
}

// Union returns the blocks that are in either set.
func (s BlockSet) Union(other BlockSet) BlockSet {
	for i := range s {
		s[i] |= other[i]
	}
	return s
}

// Without returns the blocks that are not in other.
func (s BlockSet) Without(other BlockSet) BlockSet {
	for i := range s {
		s[i] &^= other[i]
	}
	return s
}

// Ranges yields the start and end of each sequence of consecutive blocks, in order.
func (s BlockSet) Ranges() iter.Seq2[int64, int64] { return s.Spans(0) }

// Spans is like Ranges, but joins the ranges that are at most gap bytes apart.
func (s BlockSet) Spans(gap int64) iter.Seq2[int64, int64] {
	return func(yield func(start, end int64) bool) {
		for start := int64(0); start < MaxFill; start += FillBlock {
			if !s.Has(start) {
				continue
			}
			end := start + FillBlock
			for at := end; at < MaxFill && at <= end+gap; at += FillBlock {
				if s.Has(at) {
					end = at + FillBlock
				}
			}
			if !yield(start, end) {
				return
			}
			start = end
		}
	}
}
