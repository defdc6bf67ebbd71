package image

import (
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/volume"
)

// ReadAt fills p from off. ErrCorrupt: an extent is not present, or a block cannot be verified. May
// block.
// On a direct disk a p aligned to 4 KiB in memory, offset and length is used
// as it is; anything else goes through a bounded pool of aligned buffers.
func (i *Image) ReadAt(p []byte, off int64) error { return i.handle.ReadWith(p, off, i.content.Read) }

// TryReadAt is a non-blocking ReadAt. If done is false, p is undefined and the caller must use
// ReadAt, which also reports any read error. err is set only if the image is closed or its disk has
// failed.
func (i *Image) TryReadAt(p []byte, off int64) (done bool, err error) {
	if err := i.handle.Enter(); err != nil {
		return false, err
	}
	defer i.handle.Leave()
	return i.content.TryRead(p, off), nil
}

// Write executes an OpWrite, OpTrim or OpZero after making its dirty bits durable, and always
// releases the credit. ErrPrecondition: an extent is not present. ErrCorrupt: the write covers part
// of a bad 4 KiB block. After ErrCorrupt or ErrNoSpace, each readable block is either old
// or new, and the instance continues.
func (i *Image) Write(w *block.IO) error {
	_, err := i.content.Write(w, volume.WaitForAll)
	return err
}

// Sync makes every write completed before the call durable. Concurrent calls
// share syncs, but a call is covered only by a sync that started after it. A
// failed sync is never repeated: it ends the disk's instance.
func (i *Image) Sync() error {
	if err := i.handle.Enter(); err != nil {
		return err
	}
	defer i.handle.Leave()
	return i.content.Sync()
}

// TryWrite is a non-blocking Write. It handles only an OpWrite to dirty regions, on a file system
// with non-blocking writes. If done is false and err is nil, the credit is still held and the
// caller must use Write.
func (i *Image) TryWrite(w *block.IO) (done bool, err error) {
	return i.content.Write(w, volume.WaitForNothing)
}

// WriteCached executes a Write that only copies into the page cache. It may wait for memory or
// write-back, but not for a sync. If done is false and err is nil, the credit is still held and the
// caller must use Write.
func (i *Image) WriteCached(w *block.IO) (done bool, err error) {
	return i.content.Write(w, volume.WaitForMemory)
}

// Post queues an asynchronous ReadAt or Write for the next Submit. It requires a direct disk and
// whole blocks; a write must also use aligned memory and go to dirty regions. If Post
// returns false it had no effect, and a write's credit is still held. Otherwise c is completed and
// settled once, from another goroutine or in Submit.
func (i *Image) Post(w *block.IO, c block.Completion) bool { return i.content.Post(w, c, false) }

// PostCommit is Post for a write that a sync is going to follow. It may make the write durable
// before it completes c, so that TrySync succeeds.
func (i *Image) PostCommit(w *block.IO, c block.Completion) bool { return i.content.Post(w, c, true) }

// TrySync reports whether Sync would succeed with nothing to do. It never waits.
func (i *Image) TrySync() bool {
	if i.handle.Enter() != nil {
		return false
	}
	defer i.handle.Leave()
	return !i.handle.Index.Unsynced()
}

// Submit starts the operations that Post queued. If wait is set it may block on the disk, which is
// faster when the caller has no other work.
func (i *Image) Submit(wait bool) { i.content.Submit(wait) }

// Reserve takes space credit for w: its length rounded out to 4 KiB, for a write or a zero with
// NoHole; other operations need none. ErrNoSpace: not available, and the range is not fully
// allocated already. Every successful Reserve is followed by exactly one of Release, Write, or a
// TryWrite that returns done.
func (i *Image) Reserve(w *block.IO) error { return i.handle.Reserve(w) }

// TryReserve is a Reserve that never waits for the disk. If it returns false, it had no effect, and
// Reserve must decide.
func (i *Image) TryReserve(w *block.IO) bool { return i.handle.TryReserve(w) }

// Release releases the credit of an operation that will not be executed.
func (i *Image) Release(w *block.IO) { i.handle.Release(w) }
