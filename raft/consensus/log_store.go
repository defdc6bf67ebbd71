package consensus

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"time"

	hraft "github.com/hashicorp/raft"
	wal "github.com/hashicorp/raft-wal"
	walfs "github.com/hashicorp/raft-wal/fs"
	"github.com/hashicorp/raft-wal/metadb"
	"github.com/hashicorp/raft-wal/segment"
	"github.com/hashicorp/raft-wal/types"
	"golang.org/x/sys/unix"
)

// logStore wraps raft-wal. It recovers from failed writes, keeps the log back to the older
// snapshot, and tracks its size and stalled writes.
type logStore struct {
	dir     string
	segment int
	log     *slog.Logger

	// keep is the first index a later start might need: everything above the
	// older of the kept snapshots.
	keep func() uint64
	// appending is called with the last index of a batch, before it is written.
	appending func(last uint64)

	meta *metadb.BoltMetaDB // term, vote and the list of segments; open throughout
	mu   sync.RWMutex       // held to exchange wal
	wal  *wal.WAL           // readable even if broken

	changing sync.Mutex // serializes changes of the log, and guards the next three
	broken   bool       // by a failed change
	compacts bool       // the last change was a compaction
	next     uint64     // if broken: the index after the last one that counts

	// gap is a truncated tail that no append has replaced yet. If that append fails, Raft still
	// believes that the log has those entries.
	gap atomic.Pointer[span]

	starved atomic.Bool // the tail is a missingSegment

	voting  sync.Mutex            // serializes writes of the term and vote
	failure atomic.Pointer[error] // of the last write; nil: it succeeded
	stable  atomic.Int64          // like writing, for the term and vote

	bytes   atomic.Int64 // payload appended by this process, and found after the snapshot at its start
	writing atomic.Int64 // start of the write in progress, Unix nanoseconds; 0: none

	// before is called at the start of each write; tests stop or fail it.
	before atomic.Value // func() error
}

type span struct{ first, last uint64 }

func openLog(dir string, size int, log *slog.Logger) (*logStore, error) {
	if err := makeDir(dir); err != nil {
		return nil, err
	}
	s := &logStore{dir: dir, segment: size, log: log, keep: func() uint64 { return 0 }, appending: func(uint64) {}, meta: &metadb.BoltMetaDB{}}
	if err := s.open(); err != nil {
		return s, errors.Join(err, s.meta.Close())
	}
	return s, nil
}

// open replaces the WAL, or keeps the previous one if it fails. A failed write needs that: raft-wal
// counts the entries of a batch as appended before they are, and refuses their indexes afterwards.
func (s *logStore) open() error {
	if err := finishRotation(s.dir, s.meta, s.segment); err != nil {
		return err
	}
	s.starved.Store(false)
	w, err := wal.Open(s.dir, wal.WithMetaStore(sharedMeta{s.meta}), wal.WithSegmentSize(s.segment),
		wal.WithSegmentFiler(segment.NewFiler(s.dir, segmentFiles{walfs.New(), &s.starved})), wal.WithLogger(newLogger(s.log, "wal")))
	if err != nil {
		return err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.wal != nil {
		_ = s.wal.Close() // its only error is that of sharedMeta
	}
	s.wal = w
	return nil
}

func (s *logStore) close() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	return errors.Join(s.wal.Close(), s.meta.Close())
}

// FirstIndex implements hraft.LogStore.
func (s *logStore) FirstIndex() (uint64, error) {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return s.wal.FirstIndex()
}

// LastIndex implements hraft.LogStore.
func (s *logStore) LastIndex() (uint64, error) {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return s.wal.LastIndex()
}

// GetLog implements hraft.LogStore.
func (s *logStore) GetLog(index uint64, l *hraft.Log) error {
	if g := s.gap.Load(); g != nil && g.first <= index && index <= g.last {
		*l = hraft.Log{Index: index} // term 0 matches no leader's entry, so Raft replaces it
		return nil
	}
	s.mu.RLock()
	defer s.mu.RUnlock()
	err := s.wal.GetLog(index, l)
	if errors.Is(err, wal.ErrNotFound) {
		return hraft.ErrLogNotFound
	}
	return err
}

// StoreLog implements hraft.LogStore.
func (s *logStore) StoreLog(l *hraft.Log) error { return s.StoreLogs([]*hraft.Log{l}) }

// StoreLogs implements hraft.LogStore: durable on return. After an error the
// entries may or may not be in the log.
func (s *logStore) StoreLogs(logs []*hraft.Log) error {
	s.appending(logs[len(logs)-1].Index)
	s.writing.Store(time.Now().UnixNano())
	defer s.writing.Store(0)
	s.changing.Lock()
	defer s.changing.Unlock()
	if !s.broken || logs[0].Index < s.next {
		s.next = logs[0].Index
	}
	s.compacts = false
	if err := s.change(func() error { return s.store(logs) }); err != nil {
		return err
	}
	s.gap.Store(nil)
	for _, l := range logs {
		s.bytes.Add(int64(len(l.Data)))
	}
	return nil
}

func (s *logStore) store(logs []*hraft.Log) error {
	if before, ok := s.before.Load().(func() error); ok {
		if err := before(); err != nil {
			return err
		}
	}
	s.mu.RLock()
	defer s.mu.RUnlock()
	return s.wal.StoreLogs(logs)
}

// change calls write, after repairing the log if necessary. changing is held, and next is set.
func (s *logStore) change(write func() error) (err error) {
	if s.broken || s.starved.Load() {
		err = s.recover()
	}
	if err == nil {
		err = write()
	}
	if s.broken = err != nil; s.broken {
		err = fmt.Errorf("write the Raft log in %s: %w", s.dir, err)
		s.failure.Store(&err)
		return fmt.Errorf("--data fails: %w", err)
	}
	s.failure.Store(nil)
	return nil
}

// retry repairs the log after a failed compaction, which Raft does not repeat.
func (s *logStore) retry() {
	if s.changing.TryLock() {
		defer s.changing.Unlock()
		if s.broken && s.compacts {
			_ = s.change(func() error { return nil }) // it records a failure
		}
	}
}

// recover makes the log usable after a failed write. Entries of that write
// that did reach the disk are taken out: raft does not count them and is about
// to write other ones in their place.
func (s *logStore) recover() error {
	if err := s.open(); err != nil {
		return fmt.Errorf("reopen after a failed write: %w", err)
	}
	last, err := s.wal.LastIndex()
	if err == nil && last >= s.next {
		err = s.wal.DeleteRange(s.next, last)
	}
	if err != nil {
		return fmt.Errorf("undo a failed write: %w", err)
	}
	return nil
}

// hasGap reports whether GetLog makes up entries, which must never reach another server.
func (s *logStore) hasGap() bool { return s.gap.Load() != nil }

// DeleteRange implements hraft.LogStore. Truncation at the front stops at keep. Deleting everything
// (after installing a snapshot) or the tail (after a conflict with the leader) is unrestricted.
func (s *logStore) DeleteRange(low, high uint64) error {
	s.changing.Lock()
	defer s.changing.Unlock()
	first, last, err := bounds(s)
	if err != nil {
		return err
	}
	if !s.broken {
		s.next = last + 1
	}
	switch {
	case low <= first && high < last:
		if high = min(high, max(s.keep(), 1)-1); high < first {
			return nil
		}
	case low <= first:
		s.next = min(s.next, low)
		s.gap.Store(nil)
	case high >= last:
		s.next = min(s.next, low)
		if g := s.gap.Load(); g == nil || low < g.first {
			s.gap.Store(&span{low, high})
		}
	}
	s.compacts = high < last && (!s.broken || s.compacts)
	return s.change(func() error { return s.wal.DeleteRange(low, high) })
}

// IsMonotonic implements hraft.MonotonicLogStore: no gaps, ever.
func (s *logStore) IsMonotonic() bool { return true }

// Get implements hraft.StableStore.
func (s *logStore) Get(key []byte) ([]byte, error) {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return s.wal.Get(key)
}

// GetUint64 implements hraft.StableStore.
func (s *logStore) GetUint64(key []byte) (uint64, error) {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return s.wal.GetUint64(key)
}

// Set implements hraft.StableStore.
func (s *logStore) Set(key, value []byte) error {
	return s.retryUntilWritten(func() error { return s.wal.Set(key, value) })
}

// SetUint64 implements hraft.StableStore.
func (s *logStore) SetUint64(key []byte, value uint64) error {
	return s.retryUntilWritten(func() error { return s.wal.SetUint64(key, value) })
}

// retryUntilWritten retries a write of the term or vote until it succeeds. Raft would panic on an
// error, and a full metadata disk must not stop this server's volumes. Close blocks meanwhile.
func (s *logStore) retryUntilWritten(write func() error) error {
	s.voting.Lock()
	defer s.voting.Unlock()
	s.stable.Store(time.Now().UnixNano())
	defer s.stable.Store(0)
	var failure *error
	for {
		s.mu.RLock()
		err := write()
		s.mu.RUnlock()
		if err == nil {
			s.failure.CompareAndSwap(failure, nil)
			return nil
		}
		if failure == nil {
			s.log.Error("raft cannot write its term or vote and keeps retrying: free space on the file system of --data", "err", err)
		}
		failure = new(fmt.Errorf("write the Raft term in %s: %w", s.dir, err))
		s.failure.Store(failure)
		time.Sleep(time.Second)
	}
}

// stalled returns how long the oldest write in progress has taken.
func (s *logStore) stalled(now time.Time) (longest time.Duration) {
	for _, since := range []int64{s.writing.Load(), s.stable.Load()} {
		if since != 0 {
			longest = max(longest, time.Duration(now.UnixNano()-since))
		}
	}
	return longest
}

// sharedMeta lends the meta store to a WAL. The logStore closes it, so that it can open the next
// WAL before it closes the previous one.
type sharedMeta struct{ *metadb.BoltMetaDB }

func (sharedMeta) Close() error { return nil }

// segmentFiles lets a log open on a full file system, where its next segment cannot be created.
// The error is reported by the first append instead.
type segmentFiles struct {
	types.VFS
	missing *atomic.Bool // set when that happens
}

// Create implements types.VFS.
func (v segmentFiles) Create(dir, name string, size uint64) (types.WritableFile, error) {
	f, err := v.VFS.Create(dir, name, size)
	if !errors.Is(err, unix.ENOSPC) && !errors.Is(err, unix.EDQUOT) {
		return f, err
	}
	if e := os.Remove(filepath.Join(dir, name)); e != nil && !errors.Is(e, fs.ErrNotExist) { // partly allocated
		return nil, errors.Join(err, e)
	}
	v.missing.Store(true)
	return missingSegment{err}, nil
}

// missingSegment is an empty segment without a file.
type missingSegment struct{ err error }

func (m missingSegment) WriteAt([]byte, int64) (int, error) { return 0, m.err }
func (m missingSegment) Sync() error                        { return m.err }
func (missingSegment) ReadAt([]byte, int64) (int, error)    { return 0, io.EOF }
func (missingSegment) Close() error                         { return nil }
