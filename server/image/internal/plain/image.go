package plain

import (
	"cmp"
	"errors"
	"sync/atomic"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/image/internal/datafile"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/index"
	"github.com/gabion-storage/gabion/server/image/internal/sums"
	"github.com/gabion-storage/gabion/server/image/internal/volume"
	"github.com/gabion-storage/gabion/server/vfs"
)

// Image is the content of an image that has its own head.img and head.sum. It is safe for
// concurrent use, but the caller must order operations on the same block.
type Image struct {
	*volume.Handle
	Data *datafile.File
	Sums *sums.Sums

	Syncs atomic.Uint64 // of its data, including those that writes have carried

	snapshots SnapshotHooks // set by Register, like upkeep
	upkeep    WriteUpkeep

	mode device.Turn // held to turn checksums on or off, and while a snapshot vouches for blocks

	// The posted operations that wait.
	saves   saveQueue
	lookups stepQueue  // for pages that were not cached
	waiting *stepQueue // for the device to read those; shared by the disk's images

	// remains is what a killed process has left of the image, or nil. Only the open uses it and resumed.
	remains *device.Remains
	resumed bool

	fileSize int64 // lower bound on head.img's durable length; only the index's hooks use it
	// A failed or interrupted allocation may have punched holes that are not synced yet.
	punched atomic.Bool
}

// SnapshotHooks keeps the blocks that an image's snapshots need.
type SnapshotHooks interface {
	index.Keeper
	// IsBase reports whether the image belongs to a chain, so that writes may wait for saves.
	IsBase() bool
	// MustSave reports whether overwriting a range may need space for its old content.
	MustSave(off, length int64) bool
	// SaveBatch is the keeper's save for several writes. It leaves an error for their retries to
	// handle.
	SaveBatch(changes []index.Change) error
	// ReadEarly reads the old blocks of writes while another batch is being saved. SaveBatch must
	// follow.
	ReadEarly(changes []index.Change)
	// EraseInSteps executes a trim of blocks that may need a save, by calls of ErasePart.
	EraseInSteps(w *block.IO) error
	// PreserveJudged saves the blocks about which verdicts would mislead a snapshot.
	PreserveJudged(verdicts []block.Verdict) error
}

// WriteUpkeep is the upkeep that writes trigger.
type WriteUpkeep interface {
	// Count announces a write that is about to be executed. It must not block, and neither must
	// due.
	Count(w *block.IO)
	// Due reports whether BeforeTransfer has work for a write.
	Due(w *block.IO) bool
	// BeforeTransfer is called for an admitted write that may wait.
	BeforeTransfer(w *block.IO)
	// Rest frees the space that was taken for writes which have not come since the previous call, or all
	// such space.
	Rest(all bool) error
}

// Shared is what the plain images of one disk share.
type Shared struct {
	Cache   *sums.Cache
	waiting stepQueue
}

// Open opens the data and the checksums in an image's directory, and reads the records of its
// index. Register and Resume must follow.
func Open(v *volume.Handle, dir vfs.Dir, shared *Shared) (*Image, error) {
	data, size, err := datafile.Open(v.Disk, dir)
	if err != nil {
		return nil, err
	}
	v.StampFiles(dir, datafile.FileName, index.FileName)
	i := &Image{
		Handle: v, Data: data, Sums: sums.New(v.Disk, shared.Cache, v.Name, v.Coverage),
		mode: device.NewTurn(), waiting: &shared.waiting, remains: v.Index.Remains(),
	}
	i.punched.Store(true)
	if err = v.Index.ReadRecords(size); err == nil && v.Coverage.MayHaveSums() {
		err = i.Sums.Open(dir)
	}
	if err != nil {
		i.Close()
		return nil, err
	}
	data.PrepareSharing()
	// Trust head.img's length only as far as the header or the last record proves: the length was
	// synced before they were written.
	if i.fileSize = i.Size(); size < i.Size() {
		i.fileSize = v.Index.LastPresent(i.Size())
	}
	return i, nil
}

// Register sets the hooks, before the first operation.
func (i *Image) Register(s SnapshotHooks, u WriteUpkeep) {
	i.snapshots, i.upkeep = s, u
	i.Index.Register(i, s)
	i.SetSpaceUser(i)
}

// Resume takes over the checksums of a killed process. It must follow the choice of the witnesses,
// and precede any use of the checksums. Later calls have no effect.
func (i *Image) Resume() error {
	if i.resumed {
		return nil
	}
	if i.remains != nil && i.Coverage.MayHaveSums() {
		if err := i.Sums.Resume(i.remains); err != nil {
			return err
		}
	}
	i.Index.StartTrace()
	i.remains, i.resumed = nil, true
	return nil
}

// Close closes the data and the checksums. No operation may be running.
func (i *Image) Close() {
	i.Sums.Close()
	_ = i.Data.Raw.Close()
}

// Execute implements Image.Execute.
func (i *Image) Execute(t block.Transfer) (accepted bool, err error) {
	switch w := t.IO; {
	case t.Wait == block.WaitForNothing:
		return i.post(t), nil
	case w.Op != block.OpRead:
		return i.write(w, t.Wait)
	case t.Wait == block.WaitForMemory:
		return i.readCached(w.Data, w.Offset)
	default:
		return true, i.ReadWith(w.Data, w.Offset, i.Read)
	}
}

// Maintain runs a task on the image's files.
func (i *Image) Maintain(task func(*Image) error) error { return task(i) }

// Sync makes the finished writes durable.
func (i *Image) Sync() error {
	return i.SyncWith(func() error { return i.flush(i.Data.Raw.Datasync) })
}

// syncAll fsyncs head.img, for changes that fdatasync does not cover. It excludes other syncs of
// the file: the kernel reports a write-back error to only one of them, and the instance must end
// before another sync succeeds.
func (i *Image) syncAll() error {
	return i.BetweenSyncs(func() error { return cmp.Or(i.flush(i.Data.Raw.Sync), i.Disk.Err()) })
}

func (i *Image) countSync() {
	i.Syncs.Add(1)
	i.Disk.Syncs.Add(1)
}

func (i *Image) flush(sync func() error) error {
	i.countSync()
	if err := i.Disk.SyncData(sync); err != nil {
		return i.Disk.SyncFailed(err)
	}
	return nil
}

// NoteReserved implements volume.SpaceUser.
func (i *Image) NoteReserved(w *block.IO) { i.upkeep.Count(w) }

// Rest calls that of the WriteUpkeep.
func (i *Image) Rest(all bool) error { return i.upkeep.Rest(all) }

// OverwritesInPlace reports whether a write needs no space.
func (i *Image) OverwritesInPlace(w *block.IO) bool {
	mapped, err := i.Data.Raw.Mapped(w.Offset, w.Length)
	return err == nil && mapped && !i.Captures.Owing(w.Offset, w.Length) && !i.snapshots.MustSave(w.Offset, w.Length)
}

// Preload makes the file system read the extent maps of the data and the checksums.
func (i *Image) Preload() {
	_, _ = i.Data.Raw.SeekData(0)
	if f := i.Sums.File(); f != nil {
		_, _ = f.SeekData(0)
	}
}

// SetChecksums turns verification and maintenance of checksums on or off.
func (i *Image) SetChecksums(on bool) error {
	i.mode.Lock()
	defer i.mode.Unlock()
	if err := i.Index.SetSumming(on); err != nil {
		return err
	}
	i.Sums.SetOn(on)
	return nil
}

// CanReconcile reports whether a primary can safely repair bad blocks by comparing replicas.
// Without checksums, it might copy a bad block that can be read to the others.
func (i *Image) CanReconcile(chain.Damage) bool { return i.Sums.On() }

// Checkpoint makes the checksums durable, and clears the selected stale bits. On a full disk, those
// of IdleExtents stay set, which is safe.
func (i *Image) Checkpoint(which index.Selection) error {
	err := i.Index.Checkpoint(which, i.writePages, i.Sync, i.Sums.Sync)
	if which == index.IdleExtents && errors.Is(err, block.ErrNoSpace) {
		return nil
	}
	return err
}

func (i *Image) writePages(load []int64) error {
	if err := i.Sums.Touch(load); err != nil {
		return err
	}
	return i.Sums.FlushAll()
}
