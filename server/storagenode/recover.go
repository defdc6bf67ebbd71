package storagenode

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/daemon"
	"github.com/gabion-storage/gabion/raft/consensus"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/security/trust"
	"github.com/gabion-storage/gabion/raft/service"
)

// RecoverConfig describes a quorum recovery; see raft/consensus/RECOVERY.md.
type RecoverConfig struct {
	Data       string   // the data directory of a stopped server
	Node       string   // its name; required with Backup
	Backup     string   // a metadata backup; empty: the state in Data
	AfterEpoch uint64   // the new epoch's number must be higher
	Servers    []string // metadata addresses to check for a quorum, besides those in the state
	Log        *slog.Logger
	// Confirm is called before the first change, and stops the recovery by returning an error.
	Confirm func(Recovery) error
}

// Recovery describes what Recover will do, or has done.
type Recovery struct {
	Cluster block.ClusterID
	Node    string
	Epoch   block.MetadataEpoch // the new one
	State   *metadata.View      // the stale state
	TLS     metapb.TLSMode      // of the new epoch
	Running []string            // the nodes of earlier epochs whose servers still answer
	Kept    string              // the copy of the old Raft state, once there is one
}

// source is the stale state that a recovery starts from.
type source struct {
	consensus.Stored
	state *metadata.View
}

// Recover makes a stopped server the only voter of a new metadata epoch. It can be repeated after
// any failure.
func Recover(ctx context.Context, c RecoverConfig) (r Recovery, err error) {
	if err := checkOwner(c.Data); err != nil {
		return r, err
	}
	unlock, err := daemon.LockDir(c.Data)
	if err != nil {
		return r, err
	}
	defer func() { err = errors.Join(err, unlock()) }()
	from, err := c.load()
	if err != nil {
		return r, err
	}
	answers := c.survey(ctx, from)
	if err := cmp.Or(ctx.Err(), checkNoQuorum(from, answers, c.Backup == "")); err != nil {
		return r, err
	}
	keeper, err := trust.New(trust.Config{Data: c.Data, Node: from.Node, Hosts: []string{"localhost"}, Log: slog.New(slog.DiscardHandler)})
	if err != nil {
		return r, err
	}
	r = Recovery{Cluster: from.Cluster, Node: from.Node, State: from.state}
	if r.Epoch, err = c.nextEpoch(from, answers); err != nil {
		return r, err
	}
	if stale := keeper.Newest(from.state.Security()); stale != nil {
		r.TLS = max(stale.GetTrust().GetMode(), metapb.TLSMode_TLS_OPTIONAL)
	}
	for _, a := range answers {
		r.Running = append(r.Running, a.GetNode())
	}
	r.Running = slices.Compact(slices.Sorted(slices.Values(r.Running)))
	if err := c.Confirm(r); err != nil {
		return r, err
	}
	seed, err := c.seed(from, r.Epoch, keeper)
	if err != nil {
		return r, err
	}
	r.Kept, err = consensus.Rebuild(c.server().raftDir(), seed)
	return r, err
}

func (c RecoverConfig) server() *Config { return &Config{Data: c.Data} }

// load reads the data directory, and the backup if there is one.
func (c RecoverConfig) load() (source, error) {
	machine := service.NewMachine()
	stored, err := consensus.Replay(c.server().raftDir(), machine, c.Log)
	from := source{stored, machine.View().WithoutTombstonesAfter(stored.Committed)}
	switch {
	case err != nil:
		return from, fmt.Errorf("cannot read %s; recover another server, or move that directory away and use --from: %w", c.server().raftDir(), err)
	case c.Backup != "" && stored.Index > 0 && !stored.Interrupted:
		return from, fmt.Errorf("%w: --data %s already holds metadata of epoch %s: start its server, recover from it without --from, or move %s away",
			block.ErrExists, c.Data, stored.Epoch, c.server().raftDir())
	case c.Backup != "":
		return c.loadBackup(stored)
	case from.state.Cluster() == nil:
		return from, fmt.Errorf("%w: --data %s holds no metadata: run this command on a server that kept its data directory, or name a metadata backup with --from",
			block.ErrNotFound, c.Data)
	case c.Node != "" && c.Node != stored.Node:
		return from, fmt.Errorf("%w: --data %s belongs to node %q, not %q: omit --node", block.ErrPrecondition, c.Data, stored.Node, c.Node)
	}
	return from, nil
}

// loadBackup reads the backup for a directory that is empty, or whose recovery was interrupted.
func (c RecoverConfig) loadBackup(target consensus.Stored) (source, error) {
	if err := metadata.ValidateNodeName(c.Node); err != nil {
		return source{}, err
	}
	header, state, err := readMetadataBackup(c.Backup)
	if err != nil {
		return source{}, fmt.Errorf("--from %s: %w", c.Backup, err)
	}
	cluster, err := block.ParseUUID(state.Cluster().GetClusterId())
	from := source{state: state, Stored: consensus.Stored{
		Cluster: block.ClusterID{UUID: cluster}, Epoch: header.Epoch, Node: c.Node, Index: max(state.Index(), target.Index), Voters: header.Voters,
	}}
	if target.Epoch.Number > from.Epoch.Number {
		from.Epoch = target.Epoch
	}
	return from, err
}

func readMetadataBackup(path string) (metadata.BackupHeader, *metadata.View, error) {
	info, err := os.Stat(path)
	if err != nil {
		return metadata.BackupHeader{}, nil, fmt.Errorf("%w: %w", block.ErrNotFound, err)
	}
	if !info.Mode().IsRegular() || info.Size() > metadata.MaxBackup {
		return metadata.BackupHeader{}, nil, fmt.Errorf("%w: a metadata backup is a regular file of at most %s", block.ErrFormat, block.FormatSize(metadata.MaxBackup))
	}
	file, err := os.ReadFile(path)
	if err != nil {
		return metadata.BackupHeader{}, nil, fmt.Errorf("%w: %w", block.ErrUnavailable, err)
	}
	return metadata.DecodeBackup(file)
}

// seed derives the first state of an epoch, with a new CA if the cluster uses TLS.
func (c RecoverConfig) seed(from source, epoch block.MetadataEpoch, keeper *trust.Keeper) (seed consensus.Seed, err error) {
	floor := epoch.Number << 32 // above every log index and TLS version of the earlier epochs
	first := metadata.Epoch{Number: epoch.Number, Index: max(floor, from.Index+1), Time: time.Now().UnixNano(), Keep: []string{from.Node}}
	if stale := keeper.Newest(from.state.Security()); stale != nil {
		if first.Security, err = keeper.Successor(stale, floor); err != nil {
			return seed, err
		}
	}
	state, err := metadata.NewEpoch(from.state, first)
	if err != nil {
		return seed, err
	}
	directory, err := block.ParseUUID(state.Node(from.Node).GetDirectory())
	if err != nil { // the state has none registered, and accepts any
		directory = block.NewUUID()
	}
	return consensus.Seed{
		Cluster: from.Cluster, Epoch: epoch, Node: from.Node, Directory: directory, Index: first.Index,
		State: func(w io.Writer) error { return metadata.Encode(w, state) },
		Prepare: func() error {
			return errors.Join(os.RemoveAll(c.server().supersededFile()), keeper.Adopt(state.Security()))
		},
	}, nil
}
