package consensus

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	hraft "github.com/hashicorp/raft"

	"github.com/gabion-storage/gabion/internal/atomicfile"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/filelock"
)

const (
	identityFormat = 1
	epochFormat    = 2 // has an epoch, which binaries of format 1 would ignore
	identityFile   = "identity.json"
)

// identity records the cluster and node that own a data directory.
type identity struct {
	Format  int             `json:"format"`
	Cluster block.ClusterID `json:"cluster_id"`
	Node    string          `json:"node"`
	Stage   string          `json:"stage"`
	// Directory tells this directory from another one of the same node.
	Directory block.UUID          `json:"directory,omitzero"`
	Epoch     block.MetadataEpoch `json:"epoch,omitzero"`
}

// format returns the oldest format that can hold the identity.
func (id identity) format() int {
	if id.Epoch.IsZero() {
		return identityFormat
	}
	return epochFormat
}

const (
	stageNew     = "new"     // bootstrap has begun and may not be finished
	stageJoining = "joining" // has never been a member as far as it knows
	stageReady   = "ready"   // a log or a snapshot must exist
	stageJoined  = "joined"  // like ready, but joined instead of bootstrapped

	stageRecovering = "recovering" // Rebuild has begun, and only Rebuild may continue
)

// Origin is how a data directory became part of its cluster.
type Origin int

// The origins.
const (
	Blank    Origin = iota // not initialised
	Founded                // bootstrapped the cluster
	Entering               // is joining and has received no state yet
	Joined                 // joined an existing cluster
)

// OriginOf inspects a directory without locking it. The cluster id is zero for Blank.
func OriginOf(dir string) (Origin, block.ClusterID, error) {
	id, err := readIdentity(filepath.Join(dir, identityFile))
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return Blank, id.Cluster, nil
	case err != nil:
		return Blank, id.Cluster, err
	case id.Stage == stageRecovering:
		return Blank, id.Cluster, interrupted(dir)
	case id.Stage == stageJoining:
		return Entering, id.Cluster, nil
	case id.Stage == stageJoined:
		return Joined, id.Cluster, nil
	}
	return Founded, id.Cluster, nil
}

// EpochOf returns the epoch of a directory without locking it. It is zero for a blank directory.
func EpochOf(dir string) (block.MetadataEpoch, error) {
	id, err := readIdentity(filepath.Join(dir, identityFile))
	if errors.Is(err, fs.ErrNotExist) {
		err = nil
	}
	return id.Epoch, err
}

func interrupted(dir string) error {
	return fmt.Errorf("%w: the recovery of %s was interrupted: run `gabion metadata recover` again", block.ErrPrecondition, dir)
}

// EnterEpoch prepares a blank directory for joining a cluster in its current epoch, and returns the
// directory id. The application must register that id before Open, because an empty directory must
// never listen under an existing voter's name. It is idempotent.
func EnterEpoch(dir, node string, cluster block.ClusterID, epoch block.MetadataEpoch) (directory block.UUID, err error) {
	lock, err := lockDir(dir)
	if err != nil {
		return block.UUID{}, err
	}
	id, err := identify(&Config{Dir: dir, Node: node, Cluster: cluster}, epoch)
	if err == nil && id.Epoch != epoch {
		err = fmt.Errorf("%w: %s belongs to metadata epoch %s, but the cluster is in epoch %s: move that directory away, and join again",
			block.ErrPrecondition, dir, id.Epoch, epoch)
	}
	return id.Directory, errors.Join(err, lock.Close())
}

// Withdraw makes a directory blank again after EnterEpoch, when the cluster refused it.
func Withdraw(dir string) error {
	if err := os.Remove(filepath.Join(dir, identityFile)); err != nil {
		return err
	}
	return atomicfile.SyncDir(dir)
}

// lockDir locks the directory until the file is closed or the process exits.
func lockDir(dir string) (*os.File, error) {
	if err := makeDir(dir); err != nil {
		return nil, err
	}
	lock, holder, err := filelock.Dir(dir)
	if errors.Is(err, filelock.ErrHeld) {
		return nil, fmt.Errorf("%w: the data directory %s is held by another server (pid %s); stop it, or use another directory",
			block.ErrInUse, dir, holder)
	}
	return lock, err
}

// identify reads the identity of the directory, or decides and records it if
// the directory is new. Only a new directory takes the given epoch.
func identify(c *Config, epoch block.MetadataEpoch) (identity, error) {
	path := filepath.Join(c.Dir, identityFile)
	id, err := readIdentity(path)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return create(c, epoch, path)
	case err != nil:
		return identity{}, err
	case id.Stage == stageRecovering:
		return identity{}, interrupted(c.Dir)
	case id.Node != c.Node:
		return identity{}, fmt.Errorf("%w: the data directory %s belongs to node %q, not %q; start the server under its original name, or use another directory",
			block.ErrPrecondition, c.Dir, id.Node, c.Node)
	case !c.Cluster.IsZero() && id.Cluster != c.Cluster && !c.Bootstrap:
		return identity{}, fmt.Errorf("%w: the data directory %s belongs to cluster %s, not %s", block.ErrPrecondition, c.Dir, id.Cluster, c.Cluster)
	}
	if id.Directory.IsZero() { // written by an older release
		id.Directory = block.NewUUID()
		err = id.write(path)
	}
	return id, err
}

func readIdentity(path string) (identity, error) {
	var id identity
	b, err := os.ReadFile(path)
	if err != nil {
		return id, err
	}
	if err := json.Unmarshal(b, &id); err != nil {
		return id, fmt.Errorf("%w: %s: %w", block.ErrCorrupt, path, err)
	}
	if id.Format > id.format() {
		return id, fmt.Errorf("%w: %s has format %d, this binary knows %d: start the newer binary", block.ErrFormat, path, id.Format, id.format())
	}
	return id, nil
}

func create(c *Config, epoch block.MetadataEpoch, path string) (identity, error) {
	if c.Cluster.IsZero() {
		return identity{}, fmt.Errorf("%w: the data directory %s is empty: start with --bootstrap to create a cluster, or with --join to join one",
			block.ErrPrecondition, c.Dir)
	}
	if err := requireNoState(c.Dir); err != nil {
		return identity{}, err
	}
	id := identity{Cluster: c.Cluster, Epoch: epoch, Node: c.Node, Stage: stageJoining, Directory: block.NewUUID()}
	if c.Bootstrap {
		id.Stage = stageNew
	}
	return id, id.write(path)
}

// requireNoState checks a directory that has no identity.
func requireNoState(dir string) error {
	for _, name := range []string{"log", "snapshots"} {
		if entries, err := os.ReadDir(filepath.Join(dir, name)); err == nil && len(entries) > 0 {
			return fmt.Errorf("%w: %s holds %s but no identity.json: %s", block.ErrCorrupt, dir, name, remedy)
		}
	}
	return nil
}

// advance records a later stage.
func (id *identity) advance(dir, stage string) error {
	id.Stage = stage
	return id.write(filepath.Join(dir, identityFile))
}

// write replaces the file as a whole, durably.
func (id identity) write(path string) error {
	id.Format = id.format()
	b, err := json.MarshalIndent(id, "", "  ")
	if err != nil {
		return err
	}
	return atomicfile.Write(path, append(b, '\n'))
}

func makeDir(dir string) error {
	err := os.Mkdir(dir, 0o700)
	if errors.Is(err, fs.ErrExist) {
		return nil
	}
	if err != nil {
		return err
	}
	return atomicfile.SyncDir(filepath.Dir(dir))
}

var errAbstains = errors.New("this server is joining and has no log yet, so it does not vote")

// abstaining is the store of term and vote for a directory that EnterEpoch prepared. Raft grants no vote
// that it cannot store, and this stores none while the log is empty. A server without a log is
// never promoted, so only a candidate that remembers a former voter of this name would ask.
type abstaining struct {
	hraft.StableStore
	node *Node
}

// Set implements hraft.StableStore. Raft calls it only to record the candidate of its vote.
func (a abstaining) Set(key, value []byte) error {
	select {
	case <-a.node.started:
		if a.node.raft.LastIndex() > 0 {
			return a.StableStore.Set(key, value)
		}
	default:
	}
	return errAbstains
}
