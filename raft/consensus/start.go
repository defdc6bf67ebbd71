package consensus

import (
	"errors"
	"fmt"
	"log/slog"
	"slices"

	hraft "github.com/hashicorp/raft"

	"github.com/gabion-storage/gabion/internal/block"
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
