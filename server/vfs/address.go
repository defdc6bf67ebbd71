package vfs

// AddressedBlock is the size of the blocks that an Addresser locates, in bytes.
const AddressedBlock = 4096

// Address says where a block of a file is stored. A value of 0 or more is the position in the file
// system of a block that several files share.
type Address int64

const (
	AddressUnknown Address = -1 - iota // nothing is known of the block
	AddressZeros                       // it is a hole, or allocated but unwritten
	AddressPrivate                     // no other file has it
)

// Addresser is a File that can locate each of its blocks.
type Addresser interface {
	// Addresses fills dst with the addresses of the blocks from off on, which must be aligned. The
	// result ignores writes since the last sync. ErrUnsupported: the file system has no extent map.
	Addresses(dst []Address, off int64) error
}
