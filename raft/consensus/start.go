package consensus

import (
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"time"

	hraft "github.com/hashicorp/raft"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/wait"
)

// contents describes the verified contents of the directory.
type contents struct {
	snapshot      uint64 // index of the snapshot to start from, 0: none
	last          uint64 // newest index
	bytes         int64  // of log after the snapshot
	configuration hraft.Configuration
	damaged       []string // snapshots newer than the one to start from
}

func (c contents) empty() bool { return c.last == 0 }

// onlyVoter reports whether node is the sole voter of a configuration.
func onlyVoter(c hraft.Configuration, node string) bool {
	voters, _ := rolesIn(c)
	return slices.Equal(voters, []string{node})
}

// inspect checks that the newest intact snapshot and the following log have no gap; Raft itself
// would continue with a gap, or panic. Damaged snapshots are set aside only after that check
// passes, because they show the next start which entries are missing.
func inspect(snapshots *snapshotStore, logs *logStore, log *slog.Logger) (contents, error) {
	c, reached, err := newestSnapshot(snapshots, log)
	if err != nil {
		return c, err
	}
	first, last, err := bounds(logs)
	if err != nil {
		return c, err
	}
	if last > 0 && last < c.snapshot {
		// The snapshot came from the leader and the log before it was not
		// removed yet. An append at the snapshot's index would leave a gap.
		if err := logs.DeleteRange(first, last); err != nil {
			return c, err
		}
		first, last = 0, 0
	}
	c.last = max(c.snapshot, last)
	if last > 0 && first > c.snapshot+1 {
		return c, hole(c.snapshot+1, first-1)
	}
	if reached > c.last {
		return c, hole(c.last+1, reached)
	}
	for index := c.snapshot + 1; index <= last; index++ {
		if err := c.read(logs, index); err != nil {
			return c, err
		}
	}
	for _, id := range c.damaged {
		if err := snapshots.setAside(id); err != nil {
			return c, err
		}
	}
	return c, nil
}

// remedy is the advice for a directory that lost data. In a cluster of several servers, a backup is
// as unsafe as an empty directory: both lack acknowledged entries.
const remedy = "if this is the cluster's only server, restore the directory from a backup; otherwise do not use a backup: " +
	"run `gabion node readmit NAME`, and start the server with --join and an empty directory"

func hole(from, to uint64) error {
	return fmt.Errorf("%w: the metadata log has no entries %d to %d and no snapshot covers them: %s", block.ErrCorrupt, from, to, remedy)
}

// newestSnapshot finds the newest whole snapshot. reached is the newest index
// that any snapshot proves to have been there.
func newestSnapshot(snapshots *snapshotStore, log *slog.Logger) (c contents, reached uint64, err error) {
	ids, err := snapshots.ids()
	if err != nil {
		return c, 0, err
	}
	for _, id := range ids {
		index, _ := parseSnapshotID(id)
		reached = max(reached, index)
		meta, r, err := snapshots.Open(id)
		if err == nil {
			c.snapshot, c.configuration = meta.Index, meta.Configuration
			return c, reached, r.Close()
		}
		log.Error("a metadata snapshot is damaged; starting from an older one if the log allows", "snapshot", id, "err", err)
		c.damaged = append(c.damaged, id)
	}
	return c, reached, nil
}

func bounds(logs *logStore) (first, last uint64, err error) {
	first, err1 := logs.FirstIndex()
	last, err2 := logs.LastIndex()
	return first, last, errors.Join(err1, err2)
}

// read checks one entry.
func (c *contents) read(logs *logStore, index uint64) error {
	var l hraft.Log
	if err := logs.GetLog(index, &l); err != nil {
		return fmt.Errorf("%w: metadata log entry %d: %w", block.ErrCorrupt, index, err)
	}
	if l.Index != index {
		return fmt.Errorf("%w: metadata log entry %d has index %d", block.ErrCorrupt, index, l.Index)
	}
	switch l.Type {
	case hraft.LogConfiguration:
		c.configuration = hraft.DecodeConfiguration(l.Data)
	case hraft.LogCommand:
		if _, err := unwrap(index, l.Data); err != nil {
			return err
		}
	}
	c.bytes += int64(len(l.Data))
	return nil
}

// A sole voter elects itself. If its directory is an older copy, from before other servers got
// votes, it would overwrite their committed entries. So it first asks the members that it knows.

// forever is the election timeout of a node that must not campaign.
const forever = 100 * 365 * 24 * time.Hour

// slowAnswer is how many election timeouts a sole voter waits if any member is running.
const slowAnswer = 10

// memberAhead returns a member whose log or term is newer than that of this sole voter, or "". No
// member can be ahead, unless this directory has lost state. Members that do not answer in time
// are ignored, because a sole voter must start without them.
func (n *Node) memberAhead(c contents, trans *transport) string {
	term, err := n.logs.GetUint64([]byte("CurrentTerm"))
	if err != nil {
		return "" // Raft reports it
	}
	answers, asked := make(chan string, len(c.configuration.Servers)), 0
	for _, s := range c.configuration.Servers {
		if string(s.ID) == n.config.Node {
			continue
		}
		asked++
		n.wait.Go(func() {
			// A message of term 0 changes nothing, and its refusal tells the term and the last index.
			ask := &hraft.AppendEntriesRequest{RPCHeader: hraft.RPCHeader{ProtocolVersion: hraft.ProtocolVersionMax}}
			var resp hraft.AppendEntriesResponse
			if trans.appendEntries(s.ID, s.Address, ask, &resp) == nil && (resp.Term > term || resp.LastLog > c.last) {
				answers <- string(s.ID)
			} else {
				answers <- ""
			}
		})
	}
	tick := time.NewTicker(n.config.Timing.Election)
	defer tick.Stop()
	for waited := 0; asked > 0; {
		select {
		case name := <-answers:
			if name != "" {
				return name
			}
			asked--
		case <-tick.C:
			if waited++; waited == slowAnswer || !n.stream.connected.Load() {
				return ""
			}
		}
	}
	return ""
}

// awaitOtherVoters restores the election timeout once a leader has sent a newer configuration.
func (n *Node) awaitOtherVoters() {
	n.log.Error("--data is an older copy: this server was the only voter then, and waits for a leader to update it. "+
		"If no other server has a vote, run `gabion metadata recover --data DIR` on the one with the newest metadata", "node", *n.ahead.Load())
	for wait.Sleep(n.lifetime, n.config.Timing.Election/5) {
		if onlyVoter(n.raft.GetConfiguration().Configuration(), n.config.Node) {
			continue
		}
		if err := n.resetTimeouts(); err != nil {
			n.log.Error("cannot restore the election timeout; restart this server", "err", err)
		}
		n.ahead.Store(nil)
		return
	}
}

// resetTimeouts sets the configured timeouts. If they are shorter than the present ones, Raft looks
// at its timer now.
func (n *Node) resetTimeouts() error { return n.setTimeouts(n.config.Timing.Election) }

func (n *Node) setTimeouts(d time.Duration) error {
	reload := n.raft.ReloadableConfig()
	reload.HeartbeatTimeout, reload.ElectionTimeout = d, d
	return n.raft.ReloadConfig(reload)
}
