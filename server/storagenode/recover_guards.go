package storagenode

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/server/image"
	"github.com/gabion-storage/gabion/server/vfs"
)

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
