package consensus

import (
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"path/filepath"

	hraft "github.com/hashicorp/raft"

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
