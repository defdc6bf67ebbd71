// Package shm provides memory that outlives its process, but not the boot.
//
// It maps files of a tmpfs. A mapped file of a disk would not do: a store to it waits for a frozen or
// hung device, and a goroutine that waits in a page fault stalls the whole process.
package shm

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
