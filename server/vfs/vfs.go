// Package vfs abstracts the file system of a disk. It has only the operations that an image store
// needs, with explicit durability guarantees. OS is the real implementation; package vfstest has
// those for tests.
//
// Everything is opened relative to a directory that was pinned when its
// identity was checked, one path component at a time and never through a
// symbolic link: a mount that disappears, or a path that is replaced, can
// never redirect a write.
//
// Errors wrap a sentinel of package block (errno.go holds the table) and name
// the operation and the file.
package vfs

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"strings"
	"unsafe"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/internal/shm"
)

// ErrWouldBlock is returned unwrapped by TryReadAt, and passed to the completions of posted
// operations.
var ErrWouldBlock = errors.New("operation would block")

// DirectAlign is the alignment of offset, length and memory for direct I/O, in bytes.
const DirectAlign = 4096

// Flag says how to open a file.
type Flag uint8

const (
	ReadOnly  Flag = 1 << iota // without it: reading and writing
	Create                     // create the file if it does not exist
	Exclusive                  // with Create: ErrExists if the file exists
	Direct                     // O_DIRECT; ErrUnsupported where the file system has none
)

// FS is a machine's file systems.
type FS interface {
	// OpenDir pins a directory. The operator supplies path, so symbolic links are followed.
	OpenDir(path string) (Dir, error)
	// SharedMemory opens memory that outlives the process; see shm.Open.
	SharedMemory(name, anchor string) (shm.Memory, error)
}

// Dir is a pinned directory. Names are single components. Safe for concurrent use, except Close.
type Dir interface {
	Open(name string, flag Flag) (File, error)
	OpenDir(name string) (Dir, error)
	// Mkdir, Rename, Unlink and Rmdir are durable after Sync of every directory involved.
	// Rename replaces a file at its target, atomically, also across a power cut.
	Mkdir(name string) error
	Rename(name string, to Dir, newName string) error
	Unlink(name string) error
	Rmdir(name string) error
	// ReadDir lists the directory, sorted by name.
	ReadDir() ([]Entry, error)
	Stat(name string) (Info, error)
	Sync() error
	// Lock takes the exclusive advisory lock of the directory until Close; ErrInUse if another
	// handle has it.
	Lock() error
	Space() (Space, error)
	Identity() (Identity, error)
	Close() error
}

// File is an open regular file. Safe for concurrent use, except Close, which
// must come after every other call has returned.
type File interface {
	BlockMap
	Allocator

	// ReadAt fills p. At the end of the file it returns the remaining bytes and io.EOF.
	ReadAt(p []byte, off int64) (int, error)
	// WriteAt writes p. On an error the first n bytes are written and, after ErrNoSpace, nothing
	// beyond them.
	WriteAt(p []byte, off int64) (n int, err error)
	// TryReadAt does not wait for a transfer, but a full device queue blocks it. It may fill only part
	// of p. If it reads nothing, it returns ErrWouldBlock (temporary) or ErrUnsupported (permanent for
	// this file), both unwrapped.
	TryReadAt(p []byte, off int64) (int, error)
	// PostRead and PostWrite queue an asynchronous ReadAt or WriteAt for the next Submit, on a file
	// opened Direct. If they return false, they had no effect. Otherwise p is in use until c is
	// completed and settled, once, from another goroutine or in Submit. The result is nil if all of
	// p was transferred. If not, it is ErrWouldBlock, and the caller must retry with ReadAt or
	// WriteAt, which reports the cause.
	PostRead(p []byte, off int64, c block.Completion) bool
	PostWrite(p []byte, off int64, c block.Completion) bool
	// PostDurable is a PostWrite with O_DSYNC: success means that p is durable, but says nothing about
	// other writes. A result other than ErrWouldBlock counts as a failed Datasync. It may decline
	// where PostWrite would not.
	PostDurable(p []byte, off int64, c block.Completion) bool
	// Submit starts the posted operations; call it after the last Post of a batch. Only if wait is
	// set may it block on the device, which it does for a lone operation.
	Submit(wait bool)
	// StartRead asks the kernel to read a range into the page cache, so that a later read waits less.
	// It does not wait for the transfer, but a full device queue blocks it.
	StartRead(off, length int64)
	// StartWriteBack asks the kernel to write a range's dirty pages to the device, so that a later
	// sync has less to do. It does not wait and makes nothing durable. That sync reports any error.
	StartWriteBack(off, length int64)
	// WriteOut writes a range's dirty pages to the device, waits for them, and drops the range from
	// the page cache. It makes nothing durable. The next sync reports its errors too.
	WriteOut(off, length int64) error
	// Datasync makes written data durable, and the size as far as that data needs it. After an
	// error the data may be gone although a later call succeeds: never retry.
	Datasync() error
	// Sync makes the file's data and metadata durable. Its name needs a Sync of the directory.
	Sync() error
	// PunchHole makes a range read as zeros and frees the blocks wholly inside; ErrUnsupported if
	// the file system does not support holes.
	PunchHole(off, length int64) error
	// ZeroRange zeroes a range and leaves it allocated. After ErrUnsupported, the caller must write
	// zeros instead.
	ZeroRange(off, length int64) error
	Truncate(size int64) error
	// Evict drops clean cached pages, on a best-effort basis, so that later reads come from the
	// device. After a failed sync, the cache and the device may differ.
	Evict() error
	// SeekData returns the first offset ≥ off with data, or io.EOF if there is none. SeekHole
	// returns the first in a hole; the end of the file counts as a hole.
	SeekData(off int64) (int64, error)
	SeekHole(off int64) (int64, error)
	Stat() (Info, error)
	Close() error
}

// Info describes a file or directory.
type Info struct {
	Size      int64 // bytes
	Allocated int64 // bytes
	Inode     uint64
	Device    uint64
	Links     uint64 // 0: unlinked
	Dir       bool
	Changed   int64 // time of the last change, in Unix nanoseconds, but coarser; 0: unknown
}

// Entry is a name in a directory.
type Entry struct {
	Name string
	Dir  bool
}

// Space is a file system's size, in bytes. Available is the free space for an unprivileged writer.
type Space struct{ Capacity, Available int64 }

// Identity identifies the directory, file system and mount that a path resolved to.
type Identity struct {
	Device uint64
	Inode  uint64
	// Mount changes each time the superblock is mounted, so an equal value proves that no unmount
	// dropped cached writes in between, unless Reusable is set.
	Mount string
	// Reusable means that the kernel may give a later mount the same value of Mount.
	Reusable bool
	Type     string // "xfs", "ext4", …
}

// ReadFile returns the whole of a small file; ErrTooLarge beyond limit bytes.
func ReadFile(d Dir, name string, limit int64) ([]byte, error) {
	f, err := d.Open(name, ReadOnly)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	info, err := f.Stat()
	if err != nil {
		return nil, err
	}
	if info.Size > limit {
		return nil, fmt.Errorf("read %s: %w: %d bytes, at most %d expected", name, block.ErrTooLarge, info.Size, limit)
	}
	p := make([]byte, info.Size)
	n, err := f.ReadAt(p, 0)
	if err != nil && !errors.Is(err, io.EOF) {
		return nil, err
	}
	return p[:n], nil
}

// NewSuffix is the suffix of Replace's temporary files. Leftover ones may be removed.
const NewSuffix = ".new"

// Replace atomically and durably replaces a small file. A power cut leaves the old or the new
// content, never a mixture.
func Replace(d Dir, name string, data []byte) error {
	tmp := name + NewSuffix
	if err := d.Unlink(tmp); err != nil && !errors.Is(err, block.ErrNotFound) {
		return err
	}
	f, err := d.Open(tmp, Create|Exclusive)
	if err != nil {
		return err
	}
	_, err = f.WriteAt(data, 0)
	if err == nil {
		err = f.Sync()
	}
	if err = cmp.Or(err, f.Close()); err == nil {
		err = d.Rename(tmp, d, name)
	}
	if err != nil {
		_ = d.Unlink(tmp)
		return err
	}
	return d.Sync()
}

// CheckName rejects a name that is not a single plain path component.
func CheckName(op, name string) error {
	if name == "" || name == "." || name == ".." || len(name) > 255 || strings.ContainsAny(name, "/\x00") {
		return fmt.Errorf("%s %.80q: %w: not a file name", op, name, block.ErrInvalid)
	}
	return nil
}

// AlignedBuffer returns size zero bytes whose address direct I/O accepts.
func AlignedBuffer(size int) []byte {
	p := make([]byte, size+DirectAlign)
	skip := int(-uintptr(unsafe.Pointer(&p[0])) & (DirectAlign - 1))
	return p[skip : skip+size : skip+size]
}

// Aligned reports whether direct I/O can use p as it is.
func Aligned(p []byte) bool {
	return len(p)%DirectAlign == 0 && (len(p) == 0 || uintptr(unsafe.Pointer(&p[0]))%DirectAlign == 0)
}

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
