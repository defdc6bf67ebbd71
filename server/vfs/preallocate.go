package vfs

// Preallocator is a File that can get its blocks ahead of the writes to them.
type Preallocator interface {
	// Allocate fills the holes of a range with unwritten blocks. It never changes the content, and
	// blocks all I/O on the file. ErrUnsupported: the file system cannot do it.
	Allocate(off, length int64) error
	// WriteOut writes a range's dirty pages to the device, waits for them, and drops the range from
	// the page cache. It makes nothing durable. The next sync reports its errors too.
	WriteOut(off, length int64) error
}
