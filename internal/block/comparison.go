package block

import "fmt"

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
