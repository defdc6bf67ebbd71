package block

import "fmt"

// ChecksumBlock is the number of bytes that one stored checksum covers.
const ChecksumBlock = FillBlock

// Condition says how a block's content relates to its stored checksum.
type Condition uint8

// The conditions of a block. A read returns only blocks that are Good, Unchecked or Plausible.
const (
	Good       Condition = iota // it matches its checksum
	Unchecked                   // it has no checksum yet
	Plausible                   // it matches a checksum that a crash may have outdated
	Suspect                     // a crash or a failed write left it without a matching checksum
	Uncovered                   // damage to the checksum file destroyed its checksum
	Corrupt                     // it does not match its checksum
	Condemned                   // it is recorded as lost, because no replica had its content
	Unreadable                  // the device cannot read it
)

// Readable reports whether a read returns the block.
func (c Condition) Readable() bool { return c <= Plausible }

// Bad reports whether the block's content is known to be wrong or missing.
func (c Condition) Bad() bool { return c >= Corrupt }

// Inspection asks a replica to read a range and to describe each block.
type Inspection struct {
	Generation     Generation
	Seed           uint64   // of Inspected.Hash
	Offset, Length int64    // multiples of ChecksumBlock; Length is at most MaxFill
	Uncached       bool     // read the device instead of the page cache
	Skip           BlockSet // blocks that need not be read; their descriptions are undefined
}

// Blocks returns the blocks of the range that are not skipped.
func (q *Inspection) Blocks() BlockSet { return BlocksBetween(0, q.Length).Without(q.Skip) }

// Inspected describes one block. The zero value is a good block of zeros.
type Inspected struct {
	Condition Condition
	Hash      uint64 // the seeded XXH64 of its content; 0 for zeros and for an Unreadable block
	Sum       uint32 // the checksum of its content
	// Expected is the checksum of the content that a bad block should have, if Expects is set.
	Expected uint32
	Expects  bool
}

// Verdict is a primary's decision about one block of a replica.
type Verdict struct {
	Kind   VerdictKind
	Offset int64  // a multiple of ChecksumBlock
	Sum    uint32 // for Vouch and Condemn
}

// VerdictKind is what a replica does with a block. No kind changes the block's content.
type VerdictKind uint8

// The kinds of verdicts.
const (
	Vouch        VerdictKind = iota // the content is right, and Sum is its checksum
	Condemn                         // reads must fail unless the content has the checksum Sum
	CondemnBlind                    // reads must fail; the right checksum is unknown
	Save                            // keep a copy of the content, which other replicas contradict
)

// Range is a range of bytes in a volume.
type Range struct{ Offset, Length int64 }

// ValidateVerdicts returns ErrInvalid unless the verdicts are of known kinds and name blocks in
// ascending order, within MaxFill bytes.
func ValidateVerdicts(verdicts []Verdict) error {
	for n, v := range verdicts {
		if v.Kind > Save || v.Offset < 0 || v.Offset%ChecksumBlock != 0 || v.Offset-verdicts[0].Offset >= MaxFill ||
			n > 0 && v.Offset <= verdicts[n-1].Offset {
			return fmt.Errorf("%w: verdict %d of kind %d at %d", ErrInvalid, n, v.Kind, v.Offset)
		}
	}
	return nil
}
