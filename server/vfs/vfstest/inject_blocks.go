package vfstest

import (
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/vfs"
)

// inMemory reports whether the file is one of Mem. The hook does not see the operations that Mem
// lacks, so that a test cannot make them fail in another way.
func (f *hookFile) inMemory() bool {
	_, ok := f.File.(*memFile)
	return ok
}

// unhooked returns the file below the hook.
func unhooked(f vfs.File) vfs.File {
	if h, ok := f.(*hookFile); ok {
		return h.File
	}
	return f
}

func (f *hookFile) Fragments(dst []vfs.Fragment, off, end int64) (int, error) {
	if f.inMemory() {
		return 0, block.ErrUnsupported
	}
	if err := f.at("map", off, end-off); err != nil {
		return 0, err
	}
	return f.File.Fragments(dst, off, end)
}

func (f *hookFile) BlockStates(dst []vfs.BlockState, off int64) (int, error) {
	if err := f.at("map", off, int64(len(dst))*vfs.AddressedBlock); err != nil {
		return 0, err
	}
	return f.File.BlockStates(dst, off)
}

func (f *hookFile) Allocate(off, length int64) error {
	if f.inMemory() {
		return block.ErrUnsupported
	}
	if err := f.at("allocate", off, length); err != nil {
		return err
	}
	return f.File.Allocate(off, length)
}

func (f *hookFile) CloneRange(src vfs.File, srcOff, off, length int64) error {
	if err := f.at("clone", off, length); err != nil {
		return err
	}
	return f.File.CloneRange(unhooked(src), srcOff, off, length)
}

func (f *hookFile) Deduplicate(src vfs.File, srcOff, off, length int64) error {
	if err := f.at("deduplicate", off, length); err != nil {
		return err
	}
	return f.File.Deduplicate(unhooked(src), srcOff, off, length)
}

func (f *hookFile) Unshare(off, length int64) error {
	if err := f.at("unshare", off, length); err != nil {
		return err
	}
	return f.File.Unshare(off, length)
}

func (f *hookFile) SetCopySize(size uint32) error {
	if err := f.at("hint", 0, int64(size)); err != nil {
		return err
	}
	return f.File.SetCopySize(size)
}
