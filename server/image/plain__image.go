package image

import (
	"cmp"
	"sync/atomic"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/vfs"
)

// plain is the content of an image that has its own head.img and head.sum. It is safe for concurrent use,
// but the caller must order operations on the same block.
type plain struct {
	*handle
	*dataFile
	sums *sums

	preallocated atomic.Bool // the policy in its description

	snapshots snapshotHooks // set by Register, like upkeep
	upkeep    writeUpkeep

	mode  turn        // held to turn checksums on or off, and while a snapshot vouches for blocks
	noTry atomic.Bool // head.img cannot be written without blocking

	// The posted operations that wait.
	saves   saveQueue
	lookups stepQueue  // for pages that were not cached
	waiting *stepQueue // for the device to read those; shared by the disk's images

	fileSize int64 // lower bound on head.img's durable length; only the index's hooks use it
	// A failed or interrupted allocation may have punched holes that are not synced yet.
	punched atomic.Bool
}

// snapshotHooks keeps the blocks that an image's snapshots need.
type snapshotHooks interface {
	keeper
	// isBase reports whether the image belongs to a chain, so that writes may wait for saves.
	isBase() bool
	// mustSave reports whether overwriting a range may need space for its old content.
	mustSave(off, length int64) bool
	// saveBatch is the keeper's save for several writes. It leaves an error for their retries to handle.
	saveBatch(changes []change) error
	// eraseInSteps executes a trim of blocks that may need a save, by calls of erasePart.
	eraseInSteps(w *block.IO) error
	// preserveJudged saves the blocks about which verdicts would mislead a snapshot.
	preserveJudged(verdicts []block.Verdict) error
}

// writeUpkeep is the upkeep that writes trigger.
type writeUpkeep interface {
	// count announces a write that is about to be executed. It must not block, and neither must due.
	count(w *block.IO)
	// due reports whether beforeTransfer has work for a write.
	due(w *block.IO) bool
	// beforeTransfer is called for an admitted write that may wait.
	beforeTransfer(w *block.IO)
}

// plainShared is what the plain images of one disk share.
type plainShared struct {
	cache   *sumCache
	waiting stepQueue
}

// openPlain opens the data and the checksums in an image's directory, and reads the records of its index.
// Register must follow.
func openPlain(v *handle, dir vfs.Dir, shared *plainShared) (*plain, error) {
	data, size, err := openDataFile(v.disk, dir)
	if err != nil {
		return nil, err
	}
	i := &plain{handle: v, dataFile: data, sums: newSums(v.disk, shared.cache, v.name, v.index), mode: newTurn(), waiting: &shared.waiting}
	i.punched.Store(true)
	if err = v.index.readRecords(size); err == nil && v.index.mayHaveSums() {
		err = i.sums.open(dir)
	}
	if err != nil {
		i.Close()
		return nil, err
	}
	// Trust head.img's length only as far as the header or the last record proves: the length was
	// synced before they were written.
	if i.fileSize = i.Size(); size < i.Size() {
		i.fileSize = v.index.lastPresent(i.Size())
	}
	return i, nil
}

// Register sets the hooks, before the first operation.
func (i *plain) Register(s snapshotHooks, u writeUpkeep) {
	i.snapshots, i.upkeep = s, u
	i.index.register(i, s)
	i.setSpaceUser(i)
}

// Close closes the data and the checksums. No operation may be running.
func (i *plain) Close() {
	i.sums.close()
	_ = i.img.Close()
}

// maintain runs a task on the image's files.
func (i *plain) maintain(task func(*plain) error) error { return task(i) }

// allocated returns the space that the data and the checksums take, in bytes.
func (i *plain) allocated() (int64, error) {
	data, err := i.img.Stat()
	if err != nil {
		return 0, err
	}
	pages, err := i.sums.allocated()
	return data.Allocated + pages, err
}

// sync makes the finished writes durable.
func (i *plain) sync() error {
	return i.syncWith(func() error { return i.flush(i.img.Datasync) })
}

// syncAll fsyncs head.img, for changes that fdatasync does not cover. It excludes other syncs of
// the file: the kernel reports a write-back error to only one of them, and the instance must end
// before another sync succeeds.
func (i *plain) syncAll() error {
	return i.betweenSyncs(func() error { return cmp.Or(i.flush(i.img.Sync), i.disk.Err()) })
}

func (i *plain) flush(sync func() error) error {
	i.disk.syncs.Add(1)
	if err := i.disk.queue.runData(sync); err != nil {
		return i.disk.syncFailed(err)
	}
	return nil
}

// noteReserved implements spaceUser.
func (i *plain) noteReserved(w *block.IO) { i.upkeep.count(w) }

// overwritesInPlace reports whether a write needs no space.
func (i *plain) overwritesInPlace(w *block.IO) bool {
	mapped, err := i.img.Mapped(w.Offset, w.Length)
	return err == nil && mapped && !i.index.owing(w.Offset, w.Length) && !i.snapshots.mustSave(w.Offset, w.Length)
}

// adoptPolicy switches preallocation on or off.
func (i *plain) adoptPolicy(d description) {
	on := d.preallocated()
	if i.preallocated.Swap(on) != on && !i.retired() {
		i.entry.watcher.examineAll()
	}
}

// preload makes the file system read the extent maps of the data and the checksums.
func (i *plain) preload() {
	_, _ = i.img.SeekData(0)
	if f := i.sums.File(); f != nil {
		_, _ = f.SeekData(0)
	}
}
