package consensus

import (
	"errors"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"sync/atomic"

	"github.com/hashicorp/raft-wal/metadb"
	"github.com/hashicorp/raft-wal/types"
	"golang.org/x/sys/unix"
)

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
