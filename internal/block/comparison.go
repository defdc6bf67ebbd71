package block

import (
	"fmt"
	"iter"
)

// Comparison asks a snapshot's replica how a range relates to another snapshot on its disk. It comes
// with one BlockSet for each MaxFill bytes, to which the replica only adds. See
// server/primary/FAMILIES.md.
type Comparison struct {
	Kind           ComparisonKind
	Generation     Generation
	Sequence       Sequence // for AdoptRest
	Offset, Length int64    // multiples of FillBlock; Length is at most MaxDiff

	// The other snapshot, and what the metadata knows of its in-sync replica on this disk.
	Sibling  VolumeID
	Admitted Generation
	Stamp    Stamp

	Verified [3]DiskID // the disks that a note is about, in ascending order; then zeros
}

// ComparisonKind is what a replica does with the blocks of a Comparison.
type ComparisonKind uint8

// The kinds of comparisons.
const (
	// AddOwn adds the blocks that no scrub of the source or of a newer snapshot reads.
	AddOwn ComparisonKind = iota
	// AddDifferences adds the blocks that may differ from the sibling's.
	AddDifferences
	// AdoptRest fills all other blocks from the sibling, and adds those for which it cannot.
	AdoptRest
	// LeaveNote keeps the blocks for the sibling.
	LeaveNote
	// AddNoted adds the blocks of the sibling's note, or fails with ErrNotFound.
	AddNoted
)

// Validate returns ErrInvalid unless the comparison is well formed and has so many sets.
func (q *Comparison) Validate(sets int) error {
	if q.Kind > AddNoted || q.Offset < 0 || q.Length <= 0 || q.Length > MaxDiff || (q.Offset|q.Length)%FillBlock != 0 ||
		int64(sets) != (q.Length+MaxFill-1)/MaxFill {
		return fmt.Errorf("%w: comparison %d of %d bytes at %d with %d bitmaps", ErrInvalid, q.Kind, q.Length, q.Offset, sets)
	}
	return nil
}

// MaxDiff is the longest range that one comparison of two images covers, in bytes.
const MaxDiff = 256 << 20

// Change is what is known of a block of a snapshot, compared with a base. A higher value promises
// less.
type Change uint8

const (
	Unchanged     Change = iota
	ChangedToZero        // it reads as zeros, and the base may not
	Changed              // it is stored apart from the base's block
	AssumeChanged        // it could not be compared
)

// ChangedRange is a range of blocks with the same Change. Its unit is the byte.
type ChangedRange struct {
	Offset, Length int64
	Change         Change
}

// ChangeMap holds the Change of each block of SizeQuantum bytes in a range.
type ChangeMap struct {
	offset int64
	blocks []Change
}

// NewChangeMap returns a map of unchanged blocks. ErrInvalid: the range is empty, unaligned, longer
// than MaxDiff or outside every volume.
func NewChangeMap(off, length int64) (*ChangeMap, error) {
	if off < 0 || length <= 0 || length > MaxDiff || off > MaxVolumeSize-length || (off|length)%SizeQuantum != 0 {
		return nil, fmt.Errorf("%w: cannot compare %d bytes at %d: the range must be whole blocks of %d bytes, and at most %s",
			ErrInvalid, length, off, SizeQuantum, FormatSize(MaxDiff))
	}
	return &ChangeMap{offset: off, blocks: make([]Change, length/SizeQuantum)}, nil
}

// Bounds returns the map's range.
func (m *ChangeMap) Bounds() (off, end int64) {
	return m.offset, m.offset + int64(len(m.blocks))*SizeQuantum
}

// Mark raises the blocks that overlap a range to at least c. It ignores the part outside the map.
func (m *ChangeMap) Mark(off, length int64, c Change) {
	first, last := m.Bounds()
	for at, end := max(off, first)/SizeQuantum*SizeQuantum, min(off+length, last); at < end; at += SizeQuantum {
		n := (at - first) / SizeQuantum
		m.blocks[n] = max(m.blocks[n], c)
	}
}

// Ranges yields the maximal ranges that are not unchanged, in order.
func (m *ChangeMap) Ranges() iter.Seq[ChangedRange] {
	return func(yield func(ChangedRange) bool) {
		for start, end := 0, 0; start < len(m.blocks); start = end {
			c := m.blocks[start]
			for end < len(m.blocks) && m.blocks[end] == c {
				end++
			}
			if c != Unchanged && !yield(ChangedRange{m.offset + int64(start)*SizeQuantum, int64(end-start) * SizeQuantum, c}) {
				return
			}
		}
	}
}
