package storagenode

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/daemon"
	"github.com/gabion-storage/gabion/raft/consensus"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/security/trust"
	"github.com/gabion-storage/gabion/raft/service"
	"github.com/gabion-storage/gabion/server/image"
	"github.com/gabion-storage/gabion/server/vfs"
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

// checkOwner refuses to create files that the server's user could not read.
func checkOwner(data string) error {
	info, err := os.Stat(filepath.Join(data, "lock"))
	if err != nil {
		info, err = os.Stat(data)
	}
	if err != nil {
		return fmt.Errorf("%w: --data: %w: name the server's data directory, or create it as the server's user", block.ErrNotFound, err)
	}
	if owner := info.Sys().(*syscall.Stat_t).Uid; int(owner) != os.Geteuid() {
		return fmt.Errorf("%w: --data %s belongs to user %d: run this command as that user", block.ErrPermission, data, owner)
	}
	return nil
}

// surveyTimeout is how long a server may be silent before a recovery counts it as lost.
const surveyTimeout = 10 * time.Second

// survey asks all known servers for their epoch and leader. It tries with and without TLS, because
// the mode in a stale state may have changed.
func (c RecoverConfig) survey(ctx context.Context, from source) []epochAnswer {
	addresses := slices.Clone(c.Servers)
	for _, n := range from.state.Nodes() {
		addresses = append(addresses, n.GetMetadataAddress())
	}
	ctx, cancel := context.WithTimeout(ctx, surveyTimeout)
	defer cancel()
	ask := func(useTLS bool) []epochAnswer { return askEpochs(ctx, from.Cluster, addresses, useTLS) }
	return slices.Concat(atOnce([]bool{true, false}, ask)...)
}

// checkNoQuorum refuses a recovery that is not needed. The server of a surviving directory counts as
// a voter, since it only has to be started.
func checkNoQuorum(from source, answers []epochAnswer, survivor bool) error {
	var available []string
	for _, a := range answers {
		if a.earlier {
			return fmt.Errorf("%w: the server at %s runs an earlier release, which cannot tell whether it has a quorum and would not notice a recovery, "+
				"so nothing was changed: stop that server", block.ErrInUse, a.address)
		}
		if a.GetHasLeader() {
			return fmt.Errorf("%w: the metadata service still has a quorum (node %q at %s has a leader in epoch %s), so nothing was changed: "+
				"start this server normally, or let it join that cluster", block.ErrInUse, a.GetNode(), a.address, a.Epoch())
		}
	}
	for _, voter := range from.Voters {
		if slices.ContainsFunc(answers, func(a epochAnswer) bool { return a.GetNode() == voter && a.Epoch() == from.Epoch }) {
			available = append(available, voter)
		}
	}
	if len(available) == 0 { // a sole voter may be recovered, for example from a copy of its directory
		return nil
	}
	if survivor && slices.Contains(from.Voters, from.Node) && !slices.Contains(available, from.Node) {
		available = append(available, from.Node)
	}
	if 2*len(available) > len(from.Voters) {
		return fmt.Errorf("%w: the voters %s still have their data directories and form a quorum, so nothing was changed: "+
			"start them all, and check that they can reach each other", block.ErrInUse, strings.Join(available, ", "))
	}
	return nil
}

// nextEpoch returns an epoch that follows all those that this machine can find.
func (c RecoverConfig) nextEpoch(from source, answers []epochAnswer) (block.MetadataEpoch, error) {
	last := max(c.AfterEpoch, from.Epoch.Number, from.state.Epoch())
	for _, a := range answers {
		last = max(last, a.GetNumber())
	}
	for _, d := range from.state.Disks() {
		if d.GetNode() != from.Node {
			continue
		}
		// A disk that cannot be read now is checked when the server opens it.
		if id, err := image.Probe(vfs.OS{}, d.GetPath()); err == nil && id.Cluster == from.Cluster {
			last = max(last, id.Epoch.Number)
		}
	}
	if last >= metadata.MaxEpoch {
		return block.MetadataEpoch{}, fmt.Errorf("%w: no metadata epoch follows %d; the highest is %d: check --after-epoch", block.ErrInvalid, last, metadata.MaxEpoch)
	}
	return block.MetadataEpoch{Number: last + 1, ID: block.NewUUID()}, nil
}
