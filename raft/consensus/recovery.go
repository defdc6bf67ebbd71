package consensus

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"

	hraft "github.com/hashicorp/raft"
	wal "github.com/hashicorp/raft-wal"
	walfs "github.com/hashicorp/raft-wal/fs"
	"github.com/hashicorp/raft-wal/segment"
	"github.com/hashicorp/raft-wal/types"

	"github.com/gabion-storage/gabion/internal/atomicfile"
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

// Seed is the first state of a new epoch.
type Seed struct {
	Cluster   block.ClusterID
	Epoch     block.MetadataEpoch
	Node      string     // the only voter
	Directory block.UUID // the id that the state has registered for the node's directory
	Index     uint64     // must be above Stored.Index
	// State writes the machine's snapshot.
	State func(io.Writer) error
	// Prepare stores whatever else the server needs in the new epoch. The directory cannot be opened
	// until it has succeeded.
	Prepare func() error
}

// Rebuild makes a directory, which may be blank, the only voter of a new epoch. It returns the path
// of a copy of the previous contents, or "" if it made none. After a failure or a crash, call Replay
// and Rebuild again. RECOVERY.md has the argument.
func Rebuild(dir string, seed Seed) (kept string, err error) {
	lock, err := lockDir(dir)
	if err != nil {
		return "", err
	}
	defer func() { err = errors.Join(err, lock.Close()) }()
	r := &rebuild{dir: dir, Seed: seed}
	for _, step := range r.steps() {
		if err := step(); err != nil {
			return r.kept, fmt.Errorf("rebuilding %s: %w", dir, err)
		}
	}
	return r.kept, nil
}

type rebuild struct {
	Seed
	dir  string
	kept string
}

// firstTerm is the term of an epoch's first snapshot.
const firstTerm = 1

func (r *rebuild) steps() []func() error {
	return []func() error{
		r.keepCopy,
		func() error { return r.enterStage(stageRecovering) },
		r.writeSnapshot,
		r.dropLog,
		r.dropSnapshots,
		r.Prepare,
		func() error { return r.enterStage(stageReady) },
	}
}

// keepCopy copies the directory, unless it is blank or an interrupted run has already done so.
func (r *rebuild) keepCopy() error {
	id, err := readIdentity(filepath.Join(r.dir, identityFile))
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return requireNoState(r.dir)
	case err != nil || id.Stage == stageRecovering:
		return err
	}
	partial, kept := r.dir+".copy.tmp", fmt.Sprintf("%s.before-epoch-%d-%.8s", r.dir, r.Epoch.Number, r.Epoch.ID)
	if err := os.RemoveAll(partial); err != nil {
		return err
	}
	if err := copyTree(r.dir, partial); err != nil {
		return errors.Join(err, os.RemoveAll(partial))
	}
	r.kept = kept
	return atomicfile.Rename(partial, kept)
}

func (r *rebuild) enterStage(stage string) error {
	id := identity{Cluster: r.Cluster, Epoch: r.Epoch, Node: r.Node, Directory: r.Directory}
	return id.advance(r.dir, stage)
}

func (r *rebuild) snapshots() *snapshotStore {
	return &snapshotStore{dir: filepath.Join(r.dir, "snapshots")}
}

func (r *rebuild) writeSnapshot() error {
	store := r.snapshots()
	if err := makeDir(store.dir); err != nil {
		return err
	}
	// No server dials the only voter, and it corrects its address when it registers.
	alone := hraft.Configuration{Servers: []hraft.Server{{Suffrage: hraft.Voter, ID: hraft.ServerID(r.Node), Address: "recovered.invalid:0"}}}
	sink, err := store.Create(1, r.Index, firstTerm, alone, r.Index, nil)
	if err != nil {
		return err
	}
	if err := r.State(sink); err != nil {
		return errors.Join(err, sink.Cancel())
	}
	return sink.Close()
}

// dropLog renames the log before it deletes it, because a part of a log cannot be opened.
func (r *rebuild) dropLog() error {
	dropped := filepath.Join(r.dir, "log.dropped")
	if err := os.RemoveAll(dropped); err != nil {
		return err
	}
	if err := atomicfile.Rename(filepath.Join(r.dir, "log"), dropped); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return os.RemoveAll(dropped)
}

func (r *rebuild) dropSnapshots() error {
	store := r.snapshots()
	ids, err := store.ids()
	for _, id := range ids {
		if id != snapshotID(r.Index, firstTerm) {
			err = errors.Join(err, os.Remove(store.path(id)))
		}
	}
	return errors.Join(err, atomicfile.SyncDir(store.dir))
}

// copyTree copies a tree durably. Only the owner can read the copy.
func copyTree(from, to string) error {
	entries, err := os.ReadDir(from)
	if err != nil {
		return err
	}
	if err := os.Mkdir(to, 0o700); err != nil {
		return err
	}
	for _, e := range entries {
		copyEntry := copyFile
		if e.IsDir() {
			copyEntry = copyTree
		}
		if err := copyEntry(filepath.Join(from, e.Name()), filepath.Join(to, e.Name())); err != nil {
			return err
		}
	}
	return atomicfile.SyncDir(to)
}

func copyFile(from, to string) error {
	source, err := os.Open(from)
	if err != nil {
		return err
	}
	target, err := os.OpenFile(to, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return errors.Join(err, source.Close())
	}
	_, err = io.Copy(target, source)
	return errors.Join(err, target.Sync(), target.Close(), source.Close())
}
