// Package grid has the arithmetic of a volume's offsets: 4 KiB blocks, ranges and sets of ranges.
package grid

import (
	"bytes"

	"github.com/gabion-storage/gabion/internal/block"
)

// Grain is the size of a block in bytes: the unit of checksums, of saves and of direct I/O.
const Grain = block.ChecksumBlock

// Down rounds an offset down to the start of a block.
func Down(off int64) int64 { return off / Grain * Grain }

// Up rounds an offset up to the start of a block.
func Up(off int64) int64 { return (off + Grain - 1) / Grain * Grain }

// WholeBlocks returns the blocks that a range touches.
func WholeBlocks(off, length int64) Range { return Range{Down(off), Up(off + length)} }

// AllZeros reports whether p has no other byte than zero.
func AllZeros(p []byte) bool { return len(p) == 0 || p[0] == 0 && bytes.Equal(p[1:], p[:len(p)-1]) }
