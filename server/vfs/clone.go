package vfs

import (
	"github.com/gabion-storage/gabion/internal/block"
)

// OffsetCloner is a File that can share blocks which another file has at a different offset.
type OffsetCloner interface {
	// CloneFrom is CloneRange for a range that starts at srcOff in src, and at off in this file.
	CloneFrom(src File, srcOff, off, length int64) error
}

// CloneFrom calls the method of an OffsetCloner. For any other file, it returns ErrUnsupported.
func CloneFrom(dst, src File, srcOff, off, length int64) error {
	if f, ok := dst.(OffsetCloner); ok {
		return f.CloneFrom(src, srcOff, off, length)
	}
	return block.ErrUnsupported
}
