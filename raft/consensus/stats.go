package consensus

import (
	"io/fs"
	"path/filepath"
	"strings"

	hraft "github.com/hashicorp/raft"
)

// Stats is what metrics show. Sizes are bytes on disk.
type Stats struct {
	Leads         bool
	Term          uint64
	LastIndex     uint64 // newest in the log
	CommitIndex   uint64
	AppliedIndex  uint64 // handed to the machine
	SnapshotIndex uint64
	FirstLog      uint64
	LastLog       uint64
	LogBytes      int64 // segments
	StableBytes   int64 // term, vote and segment records
	SnapshotBytes int64
}

// Stats is cheap enough for a scrape: it reads three directories.
func (n *Node) Stats() Stats {
	state, _ := n.leadership.get()
	s := Stats{
		Leads: state.Leads, Term: n.raft.CurrentTerm(),
		LastIndex: n.raft.LastIndex(), CommitIndex: n.raft.CommitIndex(), AppliedIndex: n.raft.AppliedIndex(),
	}
	if ids, err := n.snapshots.ids(); err == nil && len(ids) > 0 {
		s.SnapshotIndex, _ = parseSnapshotID(ids[0])
	}
	s.FirstLog, s.LastLog, _ = bounds(n.logs)
	_ = filepath.WalkDir(n.config.Dir, func(path string, d fs.DirEntry, err error) error {
		if err != nil || d.IsDir() {
			return nil // removed meanwhile
		}
		info, err := d.Info()
		if err != nil {
			return nil
		}
		switch {
		case strings.HasSuffix(path, ".wal"):
			s.LogBytes += info.Size()
		case filepath.Base(path) == "wal-meta.db":
			s.StableBytes += info.Size()
		case strings.Contains(path, ".snap"):
			s.SnapshotBytes += info.Size()
		}
		return nil
	})
	return s
}

// Term is the newest that this node knows.
func (n *Node) Term() uint64 { return n.raft.CurrentTerm() }

// Members returns the names of the voters and the non-voters.
func (n *Node) Members() (voters, learners []string) {
	for _, server := range n.raft.GetConfiguration().Configuration().Servers {
		if server.Suffrage == hraft.Voter {
			voters = append(voters, string(server.ID))
		} else {
			learners = append(learners, string(server.ID))
		}
	}
	return voters, learners
}
