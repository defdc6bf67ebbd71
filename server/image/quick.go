package image

import (
	"errors"

	"github.com/gabion-storage/gabion/internal/base/faultpoint"
	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/vfs"
)

// TryWrite is a non-blocking Write. It handles only an OpWrite to dirty regions, on a file system
// with non-blocking writes. If done is false and err is nil, the credit is still held and the
// caller must use Write.
func (i *Image) TryWrite(w *block.IO) (done bool, err error) {
	if err := i.enter(); err != nil {
		i.Release(w)
		return true, err
	}
	defer i.leave()
	var q quickWrite
	if i.noTry.Load() || !i.beginQuick(&q, w) {
		return false, nil
	}
	n, err := i.img.TryWriteAt(w.Data, w.Offset)
	if n > 0 || !errors.Is(err, vfs.ErrWouldBlock) && !errors.Is(err, block.ErrUnsupported) {
		q.pages.wrote(w, err == nil && n == len(w.Data))
	}
	i.endQuick(&q)
	if err != nil || n < len(w.Data) {
		// A partial write is harmless: Write repeats all of it under the same range lock.
		i.noTry.Store(errors.Is(err, block.ErrUnsupported))
		return false, nil
	}
	i.disk.space.give(credit(w), true)
	return true, nil
}

// WriteCached executes a Write that only copies into the page cache. It may wait for memory or
// write-back, but not for a sync. If done is false and err is nil, the credit is still held and the
// caller must use Write.
func (i *Image) WriteCached(w *block.IO) (done bool, err error) {
	if err := i.enter(); err != nil {
		i.Release(w)
		return true, err
	}
	defer i.leave()
	var q quickWrite
	if i.disk.direct || !i.beginQuick(&q, w) {
		return false, nil
	}
	defer i.endQuick(&q)
	err = i.writeData(w.Data, w.Offset)
	q.pages.wrote(w, err == nil)
	i.disk.space.give(credit(w), err == nil)
	if err != nil {
		err = i.errorAt("write", w.Offset, w.Length, i.writeFailed(w, err))
	}
	return true, err
}

// quickWrite is an OpWrite that needs no sync before or after it, and no search for holes.
type quickWrite struct {
	access access
	pages  held
}

// beginQuick starts a quickWrite; endQuick must follow. If it returns false, it had no effect.
func (i *Image) beginQuick(q *quickWrite, w *block.IO) bool {
	if i.registerQuick(q, w) != ready {
		return false
	}
	if !i.sums.holdFor(q) || q.pages.anyCondemned(w.Offset, w.Offset+w.Length) {
		i.endQuick(q)
		return false
	}
	return true
}

// registerQuick is beginQuick without the pages.
func (i *Image) registerQuick(q *quickWrite, w *block.IO) readiness {
	if !hasData(w) || i.logged != nil || i.disk.fault.Armed(faultpoint.DiskWrite, i.name) || int64(len(w.Data)) != w.Length ||
		i.checkRange("write", w.Offset, w.Length) != nil || i.pieces.due(w) {
		return unsuited
	}
	q.access = writeOf(w)
	state, _ := i.index.begin(&q.access)
	if state == ready && !i.sums.canHold(w.Offset, w.Length) { // only now, because keepSums changes the answer
		i.index.finish(&q.access)
		return unsuited
	}
	return state
}

func (i *Image) endQuick(q *quickWrite) {
	q.pages.release()
	i.index.finish(&q.access)
}
