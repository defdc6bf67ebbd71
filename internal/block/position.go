package block

import "fmt"

// Fixed by the format; see server/image/DESIGN.md.
const (
	// ExtentsPerRun is the size of an extent group: consecutive extents placed together.
	ExtentsPerRun = 16
	// MarksPerExtent is the number of dirty-bit regions per extent: one per MiB at 64 MiB.
	MarksPerExtent = 64
	// DefaultExtentSize is the extent size in bytes, unless another is chosen at bootstrap.
	DefaultExtentSize = 64 << 20
	// MinExtentSize lets tests cross many extents cheaply: one 4 KiB block per dirty bit.
	MinExtentSize = MarksPerExtent * 4096
	// MaxExtentSize bounds the data that one index record covers.
	MaxExtentSize = 1 << 30
	// MaxVolumeSize is the largest volume, in bytes.
	MaxVolumeSize = 64 << 40
	// SizeQuantum is the granularity of volume sizes, in bytes.
	SizeQuantum = 4096
	// LockGrain is the granularity of the range lock and of space credits, in bytes.
	LockGrain = 4096
	// DigestBlock is the number of bytes that one checksum covers when replicas are compared.
	DigestBlock = 64 << 10
	// MaxPayload is the largest READ or WRITE, in bytes; TRIM and WRITE_ZEROES are bounded by 32
	// bits only.
	MaxPayload = 32 << 20
)

// ExtentIndex numbers a volume's extents from 0, and RunIndex its extent groups.
type (
	ExtentIndex uint32
	RunIndex    uint32
)

// ExtentMarks holds the dirty bits of one extent: bit i covers the i-th of its MarksPerExtent
// regions.
type ExtentMarks struct {
	Extent  ExtentIndex
	Regions uint64
}

// Geometry maps offsets to extents and extent groups. ExtentSize is a power of two from
// MinExtentSize to MaxExtentSize, fixed at bootstrap.
type Geometry struct{ ExtentSize int64 }

// Validate returns ErrInvalid for a size that no cluster can have.
func (g Geometry) Validate() error {
	if g.ExtentSize < MinExtentSize || g.ExtentSize > MaxExtentSize || g.ExtentSize&(g.ExtentSize-1) != 0 {
		return fmt.Errorf("%w: extent size %d is not a power of two from %d to %d bytes",
			ErrInvalid, g.ExtentSize, MinExtentSize, MaxExtentSize)
	}
	return nil
}

// Extent is the extent that holds the byte at off.
func (g Geometry) Extent(off int64) ExtentIndex { return ExtentIndex(off / g.ExtentSize) }

// Run returns the extent group that holds the byte at off.
func (g Geometry) Run(off int64) RunIndex { return RunIndex(off / g.RunSize()) }

// RunSize returns the size of an extent group, in bytes.
func (g Geometry) RunSize() int64 { return g.ExtentSize * ExtentsPerRun }

// RegionSize returns the number of bytes that one dirty bit covers.
func (g Geometry) RegionSize() int64 { return g.ExtentSize / MarksPerExtent }

// Regions returns the mask of the regions of extent x that [off, off+length) overlaps. The range
// must overlap the extent.
func (g Geometry) Regions(x ExtentIndex, off, length int64) uint64 {
	start, size := int64(x)*g.ExtentSize, g.RegionSize()
	first := max(off-start, 0) / size
	last := (min(off+length-start, g.ExtentSize) - 1) / size
	return ^uint64(0) >> (63 - (last - first)) << first
}

// Extents is how many extents a volume of size bytes has, the last one perhaps partial.
func (g Geometry) Extents(size int64) int64 { return (size + g.ExtentSize - 1) / g.ExtentSize }

// Runs returns the number of extent groups in a volume of size bytes.
func (g Geometry) Runs(size int64) int64 { return (size + g.RunSize() - 1) / g.RunSize() }

// RunOf returns the extent group that an extent belongs to.
func (e ExtentIndex) RunOf() RunIndex { return RunIndex(e / ExtentsPerRun) }

// First returns the first extent of an extent group.
func (r RunIndex) First() ExtentIndex { return ExtentIndex(r) * ExtentsPerRun }

// ValidateSize returns ErrInvalid or ErrTooLarge unless size is one a volume can have.
func ValidateSize(size int64) error {
	switch {
	case size <= 0:
		return fmt.Errorf("%w: a volume's size must be positive, not %d", ErrInvalid, size)
	case size > MaxVolumeSize:
		return fmt.Errorf("%w: %d bytes; the largest volume is 64TiB (%d bytes)", ErrTooLarge, size, int64(MaxVolumeSize))
	case size%SizeQuantum != 0:
		return fmt.Errorf("%w: size %d is not a multiple of %d bytes; the next is %d",
			ErrInvalid, size, SizeQuantum, (size/SizeQuantum+1)*SizeQuantum)
	}
	return nil
}
