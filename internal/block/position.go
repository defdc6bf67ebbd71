package block

import "fmt"

// Fixed by the format; see server/image/DESIGN.md.
const (
	// ExtentsPerGroup is the size of an extent group: consecutive extents placed together.
	ExtentsPerGroup = 16
	// RegionsPerExtent is the number of dirty-bit regions per extent: one per MiB at 64 MiB.
	RegionsPerExtent = 64
	// DefaultExtentSize is the extent size in bytes, unless another is chosen at bootstrap.
	DefaultExtentSize = 64 << 20
	// MinExtentSize lets tests cross many extents cheaply: one 4 KiB block per dirty bit.
	MinExtentSize = RegionsPerExtent * 4096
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

// ExtentIndex numbers a volume's extents from 0, and GroupIndex its extent groups.
type (
	ExtentIndex uint32
	GroupIndex  uint32
)

// DirtyExtent holds the dirty bits of one extent: bit i covers the i-th of its RegionsPerExtent
// regions.
type DirtyExtent struct {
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

// ExtentGroup returns the extent group that holds the byte at off.
func (g Geometry) ExtentGroup(off int64) GroupIndex { return GroupIndex(off / g.GroupSize()) }

// GroupSize returns the size of an extent group, in bytes.
func (g Geometry) GroupSize() int64 { return g.ExtentSize * ExtentsPerGroup }

// RegionSize returns the number of bytes that one dirty bit covers.
func (g Geometry) RegionSize() int64 { return g.ExtentSize / RegionsPerExtent }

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

// ExtentGroups returns the number of extent groups in a volume of size bytes.
func (g Geometry) ExtentGroups(size int64) int64 { return (size + g.GroupSize() - 1) / g.GroupSize() }

// GroupOf returns the extent group that an extent belongs to.
func (e ExtentIndex) GroupOf() GroupIndex { return GroupIndex(e / ExtentsPerGroup) }

// First returns the first extent of an extent group.
func (r GroupIndex) First() ExtentIndex { return ExtentIndex(r) * ExtentsPerGroup }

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

// FormatSize formats n bytes with a binary unit and at most one decimal: 10GiB, 1.5TiB. It rounds
// towards zero, so that free space never looks sufficient for a request that does not fit.
func FormatSize(n int64) string {
	unit, name := int64(1), "B"
	for _, next := range []string{"KiB", "MiB", "GiB", "TiB", "PiB"} {
		if -1024 < n/unit && n/unit < 1024 {
			break
		}
		unit, name = unit<<10, next
	}
	whole, tenths := n/unit, n%unit*10/unit
	if tenths == 0 {
		return fmt.Sprintf("%d%s", whole, name)
	}
	return fmt.Sprintf("%d.%d%s", whole, max(tenths, -tenths), name)
}
