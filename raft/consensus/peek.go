package consensus

import (
	"io"
	"log/slog"
	"path/filepath"

	hraft "github.com/hashicorp/raft"
	wal "github.com/hashicorp/raft-wal"
	walfs "github.com/hashicorp/raft-wal/fs"
	"github.com/hashicorp/raft-wal/segment"
	"github.com/hashicorp/raft-wal/types"
)

// Peek passes a directory's newest intact snapshot to restore, and each later command to visit.
// Unlike Replay it takes no lock and writes nothing. It therefore reads the segment files directly,
// and may also pass commands that a leader has since replaced. It skips what it cannot read; Open
// reports that.
func Peek(dir string, restore func(io.Reader), visit func(command []byte)) {
	quiet := slog.New(slog.DiscardHandler)
	snapshots := &snapshotStore{dir: filepath.Join(dir, "snapshots"), log: quiet}
	var restored uint64
	ids, _ := snapshots.ids()
	for _, id := range ids {
		if meta, r, err := snapshots.Open(id); err == nil {
			restore(r)
			restored, _ = meta.Index, r.Close()
			break
		}
	}
	files := &readOnce{VFS: walfs.New()}
	defer files.close()
	defer func() { _ = recover() }() // DumpLogs checks no checksum, and the codec panics at some damaged entries
	_ = segment.NewFiler(filepath.Join(dir, "log"), files).DumpLogs(restored, 0, func(_ types.SegmentInfo, e types.LogEntry) (bool, error) {
		var l hraft.Log
		if new(wal.BinaryCodec).Decode(e.Data, &l) == nil && l.Type == hraft.LogCommand {
			if command, err := unwrap(l.Index, l.Data); err == nil {
				visit(command)
			}
		}
		return true, nil
	})
}

// readOnce closes the files that DumpLogs leaves open.
type readOnce struct {
	types.VFS
	last types.ReadableFile
}

// OpenReader implements types.VFS.
func (v *readOnce) OpenReader(dir, name string) (types.ReadableFile, error) {
	v.close()
	f, err := v.VFS.OpenReader(dir, name)
	if err == nil {
		v.last = f
	}
	return f, err
}

func (v *readOnce) close() {
	if v.last != nil {
		_ = v.last.Close()
		v.last = nil
	}
}
