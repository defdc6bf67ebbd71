package vfstest

import (
	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/vfs"
)

// Fragments implements vfs.FragmentLister.
func (f *hookFile) Fragments(dst []vfs.Fragment, off, end int64) (int, error) {
	file, ok := f.File.(vfs.FragmentLister)
	if !ok {
		return 0, block.ErrUnsupported
	}
	if err := f.at("map", off, end-off); err != nil {
		return 0, err
	}
	return file.Fragments(dst, off, end)
}

// Deduplicate implements vfs.Deduplicator.
func (f *hookFile) Deduplicate(src vfs.File, off, length int64) error {
	file, ok := f.File.(vfs.Deduplicator)
	if !ok {
		return block.ErrUnsupported
	}
	if err := f.at("deduplicate", off, length); err != nil {
		return err
	}
	if s, ok := src.(*hookFile); ok {
		src = s.File
	}
	return file.Deduplicate(src, off, length)
}
