package vfstest

import (
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/vfs"
)

// Allocate implements vfs.Preallocator.
func (f *hookFile) Allocate(off, length int64) error {
	file, ok := f.File.(vfs.Preallocator)
	if !ok {
		return block.ErrUnsupported
	}
	if err := f.at("allocate", off, length); err != nil {
		return err
	}
	return file.Allocate(off, length)
}

// WriteOut implements vfs.Preallocator.
func (f *hookFile) WriteOut(off, length int64) error {
	if file, ok := f.File.(vfs.Preallocator); ok {
		return file.WriteOut(off, length)
	}
	return nil
}
