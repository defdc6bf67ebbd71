// Package shm provides memory that outlives its process, but not the boot.
//
// It maps files of a tmpfs. A mapped file of a disk would not do: a store to it waits for a frozen or
// hung device, and a goroutine that waits in a page fault stalls the whole process.
package shm

import (
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/vfs"
)

// Memory is a named list of chunks, which one process at a time has open. It is not safe for
// concurrent use. Access to a chunk never fails, and waits for no disk.
type Memory interface {
	// Chunks returns the chunks that the previous process has left.
	Chunks() [][]byte
	// Grow adds a chunk of zeros.
	Grow() ([]byte, error)
	// Close makes all chunks inaccessible. It discards them unless keep is set.
	Close(keep bool)
}

// Provider is a simulated file system that has its own such memory.
type Provider interface {
	SharedMemory(name, anchor string) (Memory, error)
}

// Open opens or creates the memory of a name, on the machine that has fs. anchor is the path of a
// file: once that is gone, any later Open may discard the memory. ErrInUse: another process has it.
// ErrUnsupported: the file system is neither the real one nor a Provider.
func Open(fs vfs.FS, name, anchor string) (Memory, error) {
	switch fs := fs.(type) {
	case Provider:
		return fs.SharedMemory(name, anchor)
	case vfs.OS:
		return openIn(directory, name, anchor)
	}
	return nil, block.ErrUnsupported
}
