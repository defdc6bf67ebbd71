package vfs

// BlockMap tells where a file's data is stored. Except for Mapped, its methods return
// ErrUnsupported if the file system has no extent map.
type BlockMap interface {
	// Mapped reports whether the whole range is allocated and not shared with another file, so that
	// overwriting it takes no space.
	Mapped(off, length int64) (bool, error)
	// Extents fills dst with the file's extents from off on, in order, and returns their number. It
	// returns fewer than len(dst) only at the end of the file. It writes nothing back, so a shared
	// block that was overwritten in the page cache may still appear as shared.
	Extents(dst []Extent, off int64) (int, error)
	// Fragments fills dst with the first fragments of [off, end), cut to that range, and returns their
	// number. Its cost does not depend on the rest of the file. It may miss data that is only in the
	// page cache.
	Fragments(dst []Fragment, off, end int64) (int, error)
	// Addresses fills dst with the addresses of the blocks from off on, which must be aligned. The
	// result ignores writes since the last sync.
	Addresses(dst []Address, off int64) error
	// BlockStates is Addresses with less detail. It returns the number of contiguous fragments in
	// which the shared blocks are stored.
	BlockStates(dst []BlockState, off int64) (fragments int, err error)
}

// Allocator chooses the blocks of a file. Its methods return ErrUnsupported if the file system or
// the kernel cannot do that. Except for SetCopySize, they block all I/O on the files involved.
type Allocator interface {
	// Allocate fills the holes of a range with unwritten blocks. It never changes the content.
	Allocate(off, length int64) error
	// CloneRange reflinks the range of src that starts at srcOff into this file at off. Later changes
	// to one file do not affect the other. Dirty pages of src are written back first. The range must
	// consist of whole 4 KiB blocks, or end at the end of src. A Sync of this file makes the reflink
	// durable, independently of src.
	CloneRange(src File, srcOff, off, length int64) error
	// Deduplicate is a CloneRange that happens only if both ranges have the same content. It blocks
	// I/O from the comparison on, so it never changes the content. That holds after a power cut only
	// if src was synced.
	Deduplicate(src File, srcOff, off, length int64) error
	// Unshare gives the file its own copy of the shared blocks in a range, and may allocate the holes
	// in it. The content never changes, not even after an error or a power cut. If it fails to write
	// data back, the next sync reports that too.
	Unshare(off, length int64) error
	// SetCopySize sets the space, in bytes, that the file system reserves around a write to a shared
	// block. The setting stays with the file.
	SetCopySize(size uint32) error
}

// Fragment is a range of a file that is stored contiguously, or awaits its allocation.
type Fragment struct {
	Offset, End int64
	Unwritten   bool // it reads as zeros, except where the page cache has newer data
	Shared      bool // another file has the same blocks
}

// Extent is a range of a file that takes space, written back or not. Its unit is the byte.
type Extent struct {
	Offset, Length int64
	Shared         bool  // another file has the same blocks
	Physical       int64 // the address in the file system; set only if Shared
}

// AddressedBlock is the size of the blocks that a BlockMap locates, in bytes.
const AddressedBlock = 4096

// Address says where a block of a file is stored. A value of 0 or more is the position in the file
// system of a block that several files share.
type Address int64

const (
	AddressUnknown Address = -1 - iota // nothing is known of the block
	AddressZeros                       // it is a hole, or allocated but unwritten
	AddressPrivate                     // no other file has it
)

// BlockState says whether a block of a file takes space, and whether another file uses that space.
type BlockState uint8

const (
	Empty   BlockState = iota // a hole, or allocated but unwritten
	Private                   // data that is not known to be shared
	Shared                    // data that another file has too
)
