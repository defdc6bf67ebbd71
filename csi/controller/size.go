package controller

import (
	"fmt"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
)

// Sizes in bytes, multiples of block.SizeQuantum.
const (
	// defaultSize applies when a request names no size.
	defaultSize = 10 << 30
	// Minimum volume sizes. For file systems, they are sizes that mkfs accepts.
	minRaw  = 1 << 20
	minExt4 = 16 << 20
	minXFS  = 300 << 20
)

// outOfRange reports an unsatisfiable size.
func outOfRange(format string, args ...any) error {
	return text.Error(block.ErrTooLarge, fmt.Sprintf(format, args...))
}

// span is a validated capacity range; a limit of 0 means none.
type span struct{ required, limit int64 }

func spanOf(r *csispec.CapacityRange) (span, error) {
	s := span{r.GetRequiredBytes(), r.GetLimitBytes()}
	switch {
	case s.required < 0 || s.limit < 0:
		return s, outOfRange("the capacity range has a negative size: required %d, limit %d", s.required, s.limit)
	case s.limit > 0 && s.limit < s.required:
		return s, outOfRange("the capacity range is empty: required %d bytes, limit %d", s.required, s.limit)
	case s.required > block.MaxVolumeSize:
		return s, outOfRange("%s is required; the largest volume is %s", block.FormatSize(s.required), block.FormatSize(block.MaxVolumeSize))
	}
	return s, nil
}

// has reports whether size is within the range.
func (s span) has(size int64) bool { return size >= s.required && (s.limit == 0 || size <= s.limit) }

// pick chooses the size of a new volume: within the range, and at least minimum.
func (s span) pick(minimum int64) (int64, error) {
	size := max(s.required, minimum)
	if s.required == 0 {
		size = defaultSize
		if s.limit > 0 {
			size = min(size, s.limit-s.limit%block.SizeQuantum)
		}
		size = max(size, minimum)
	}
	size = roundUp(size)
	if !s.has(size) {
		return 0, outOfRange("the requested limit is %d bytes, but the next valid size is %d (at least %d, in steps of %d): raise the limit",
			s.limit, size, minimum, block.SizeQuantum)
	}
	return size, nil
}

// roundUp rounds n, at most block.MaxVolumeSize, up to a valid volume size.
func roundUp(n int64) int64 {
	return (n + block.SizeQuantum - 1) / block.SizeQuantum * block.SizeQuantum
}
