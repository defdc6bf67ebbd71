package vfstest

import (
	"github.com/gabion-storage/gabion/internal/block"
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

// offsetDeduplicator is a file that deduplicates blocks which another has at a different offset.
type offsetDeduplicator interface {
	DeduplicateFrom(src vfs.File, srcOff, off, length int64) error
}

func (f *hookFile) DeduplicateFrom(src vfs.File, srcOff, off, length int64) error {
	file, ok := f.File.(offsetDeduplicator)
	if !ok {
		return block.ErrUnsupported
	}
	if err := f.at("deduplicate", off, length); err != nil {
		return err
	}
	if s, ok := src.(*hookFile); ok {
		src = s.File
	}
	return file.DeduplicateFrom(src, srcOff, off, length)
}

// DeduplicateFrom compares and shares under one lock, as the kernel does.
func (f *memFile) DeduplicateFrom(src vfs.File, srcOff, off, length int64) error {
	return f.share(src, srcOff, off, length, func(from, to *[memBlock]byte) bool { return from != nil && to != nil && *from == *to })
}
