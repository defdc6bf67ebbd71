package vfs

// Fragment is a range of a file that is stored contiguously, or awaits its allocation.
type Fragment struct {
	Offset, End int64
	Unwritten   bool // it reads as zeros, except where the page cache has newer data
	Shared      bool // another file has the same blocks
}

// FragmentLister is a File that can list the fragments of a range.
type FragmentLister interface {
	// Fragments fills dst with the first fragments of [off, end), cut to that range, and returns their
	// number. Its cost does not depend on the rest of the file. It may miss data that is only in the
	// page cache. ErrUnsupported: the file system has no extent map.
	Fragments(dst []Fragment, off, end int64) (int, error)
}

// Deduplicator is a File that can exchange its blocks for equal ones of another file.
type Deduplicator interface {
	// Deduplicate reflinks a range of src into this file at the same offset, if both have the same
	// content there. It blocks all I/O on both files from the comparison on, so it never changes the
	// content. That holds after a power cut only if src was synced.
	Deduplicate(src File, off, length int64) error
}
