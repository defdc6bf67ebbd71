package consensus

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"

	hraft "github.com/hashicorp/raft"

	"github.com/gabion-storage/gabion/internal/atomicfile"
	"github.com/gabion-storage/gabion/internal/block"
)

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
