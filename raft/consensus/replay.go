package consensus

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"path/filepath"

	hraft "github.com/hashicorp/raft"
	wal "github.com/hashicorp/raft-wal"
	walfs "github.com/hashicorp/raft-wal/fs"
	"github.com/hashicorp/raft-wal/segment"
	"github.com/hashicorp/raft-wal/types"

	"github.com/gabion-storage/gabion/internal/block"
)

// Stored describes the directory of a node that is not running.
type Stored struct {
	Cluster     block.ClusterID // zero: the directory is blank
	Epoch       block.MetadataEpoch
	Node        string
	Index       uint64   // of the last entry; 0: the directory holds no state
	Committed   uint64   // of the snapshot; later entries may not have been committed
	Voters      []string // of the newest configuration
	Interrupted bool     // Rebuild has begun and not finished
}

// Replay loads the state in a directory into an empty machine, including the entries that may not
// have been committed. It makes the same repairs as Open, and returns the same errors.
func Replay(dir string, m Machine, log *slog.Logger) (_ Stored, err error) {
	id, err := readIdentity(filepath.Join(dir, identityFile))
	if errors.Is(err, fs.ErrNotExist) {
		return Stored{}, nil
	}
	if err != nil {
		return Stored{}, err
	}
	n := &Node{config: Config{Dir: dir, Node: id.Node, Machine: m, Log: log}, log: log}
	if err := n.config.complete(); err != nil {
		return Stored{}, err
	}
	defer func() { err = errors.Join(err, n.release()) }()
	if n.lock, err = lockDir(dir); err != nil {
		return Stored{}, err
	}
	c, err := n.openStores()
	if err != nil {
		return Stored{}, err
	}
	s := Stored{Cluster: id.Cluster, Epoch: id.Epoch, Node: id.Node, Index: c.last, Interrupted: id.Stage == stageRecovering}
	s.Voters, _ = rolesIn(c.configuration)
	s.Committed, err = n.ReplayInto(m)
	return s, err
}

// ReplayInto loads this node's snapshot and whole log into an empty machine. It needs no leader. It
// can fail if a leader changes the log meanwhile. It returns the snapshot's index, up to which all
// entries are known to be committed.
func (n *Node) ReplayInto(m Machine) (committed uint64, err error) {
	if committed, err = n.restoreInto(m); err != nil {
		return 0, err
	}
	return committed, n.applyLog(m, committed)
}

// applyLog applies the commands after an index.
func (n *Node) applyLog(m Machine, from uint64) error {
	last, err := n.logs.LastIndex()
	if err != nil {
		return err
	}
	for index := from + 1; index <= last; index++ {
		var l hraft.Log
		if err := n.logs.GetLog(index, &l); err != nil {
			return fmt.Errorf("%w: metadata log entry %d: %w", block.ErrUnavailable, index, err)
		}
		if l.Type != hraft.LogCommand {
			continue
		}
		command, err := unwrap(index, l.Data)
		if err != nil {
			return err
		}
		if _, err := m.Apply(index, command); err != nil {
			return err
		}
	}
	return nil
}

// restoreInto loads the newest snapshot and returns its index, or 0 if there is none.
func (n *Node) restoreInto(m Machine) (uint64, error) {
	ids, err := n.snapshots.ids()
	if err != nil || len(ids) == 0 {
		return 0, err
	}
	meta, r, err := n.snapshots.Open(ids[0])
	if err != nil {
		return 0, err
	}
	return meta.Index, errors.Join(m.Restore(r), r.Close())
}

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
