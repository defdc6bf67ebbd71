package storagenode

import (
	"context"
	"crypto/x509"
	"fmt"
	"io"
	"maps"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/raft/apiclient"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/consensus"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// This file keeps a server from starting beside one below metadata.OldestLevel; see UPGRADES.md.

const (
	// oldestRelease is the first release with metadata.OldestLevel.
	oldestRelease = "0.5.0"
	// oldestLevelRPC exists since that release.
	oldestLevelRPC = metapb.Metadata_PermitStop_FullMethodName
	// unknownRPC is how older releases refuse a caller without a certificate an RPC that they lack.
	unknownRPC = "no caller may call"
	// stampLevel added stamps. Below it, a leader of oldestRelease refuses this release's commands.
	stampLevel = 10

	// silenceLimit exceeds the time between opening the Raft port and serving the metadata API.
	silenceLimit = 20 * time.Second
	// joinProbeTimeout is short, because new servers accept connections long before they answer.
	joinProbeTimeout = time.Second
	probePause       = 200 * time.Millisecond
)

// levelFile exists once the stored state has reached metadata.OldestLevel.
func (c *Config) levelFile() string {
	return filepath.Join(c.raftDir(), fmt.Sprint("level-", metadata.OldestLevel))
}

func (c *Config) hasLevelFile() bool {
	_, err := os.Stat(c.levelFile())
	return err == nil
}

// checkUpgrade is the first check. It writes nothing.
func (c *Config) checkUpgrade(ctx context.Context) error {
	if c.hasLevelFile() {
		return nil
	}
	level, nodes := peekState(c.raftDir())
	if level >= metadata.OldestLevel {
		return nil
	}
	if len(nodes) == 0 && c.canEnroll() {
		// A TLS cluster would log each probe as a refused client. checkClusterToJoin lists its nodes instead.
		return nil
	}
	guard := startGuard{node: c.Node, join: c.joinAddresses(), silence: silenceLimit}
	_, guard.cluster, _ = consensus.OriginOf(c.raftDir()) // readOrigin reports these errors
	guard.epoch, _ = consensus.EpochOf(c.raftDir())
	return guard.check(ctx, nodes)
}

// peekState returns the highest level and the nodes in a Raft directory. It does not apply the
// commands, because consensus.Peek may pass some that were never committed.
func peekState(dir string) (level uint32, nodes []*metapb.Node) {
	byName := map[string]*metapb.Node{}
	consensus.Peek(dir, func(snapshot io.Reader) {
		if v, err := metadata.Decode(snapshot); err == nil {
			level = v.StoredLevel()
			for _, n := range v.Nodes() {
				byName[n.GetName()] = n
			}
		}
	}, func(command []byte) {
		var c metapb.Command
		if level >= metadata.OldestLevel || proto.Unmarshal(command, &c) != nil {
			return
		}
		level = max(level, c.GetLevel())
		if n := c.GetPutNode().GetNode(); n != nil {
			byName[n.GetName()] = n
		}
		delete(byName, c.GetRemoveNode().GetName())
	})
	return level, slices.Collect(maps.Values(byName))
}

// startGuard looks for running servers that are too old.
type startGuard struct {
	node    string
	cluster block.ClusterID // zero: not known yet
	epoch   block.MetadataEpoch
	join    []string
	silence time.Duration // how long a member may accept connections without answering
}

// check probes the other nodes and the --join addresses at once.
func (g startGuard) check(ctx context.Context, nodes []*metapb.Node) error {
	others := map[string]*metapb.Node{}
	for _, address := range g.join {
		others[address] = &metapb.Node{MetadataAddress: address}
	}
	for _, n := range nodes {
		if n.GetName() != g.node {
			others[n.GetMetadataAddress()] = n
		}
	}
	found := atOnce(slices.Collect(maps.Values(others)), func(n *metapb.Node) string { return g.obstacle(ctx, n) })
	found = slices.DeleteFunc(found, func(problem string) bool { return problem == "" })
	if err := ctx.Err(); err != nil || len(found) == 0 {
		return err
	}
	slices.Sort(found)
	return fmt.Errorf("%w: this release runs only beside %s or newer, but %s: upgrade every server to %[2]s first, one at a time; "+
		"or stop all servers, and then start them with this release", block.ErrPrecondition, oldestRelease, strings.Join(found, ", and "))
}

// obstacle says why a node's server prevents the start, or returns "".
func (g startGuard) obstacle(ctx context.Context, n *metapb.Node) string {
	address, timeout := n.GetMetadataAddress(), apiclient.ContactTimeout
	server := fmt.Sprintf("the server of node %q at %s", n.GetName(), address)
	if n.GetName() == "" {
		server, timeout = "the server at "+address, joinProbeTimeout
	}
	for began := time.Now(); ctx.Err() == nil; wait.Sleep(ctx, probePause) {
		switch old, answered := g.probe(ctx, address, timeout); {
		case old:
			return server + " runs an older release"
		case answered || !accepts(ctx, n.GetRaftAddress()):
			return ""
		case time.Since(began) >= g.silence:
			return server + " accepts connections without answering, and may run an older release"
		}
	}
	return ""
}

// probe reports whether an address has an old server of this cluster and epoch.
func (g startGuard) probe(ctx context.Context, address string, timeout time.Duration) (old, answered bool) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	for _, useTLS := range []bool{false, true} {
		switch s := callWithoutRequest(ctx, address, oldestLevelRPC, useTLS); {
		case s.Code() == codes.Unimplemented || strings.Contains(s.Message(), unknownRPC):
			if g.cluster.IsZero() {
				return true, true
			}
			a := askEpoch(ctx, g.cluster, address, useTLS)
			return !a.foreign && (a.GetEpochResponse == nil || a.Epoch() == g.epoch), true
		case s.Code() == codes.Unauthenticated && !useTLS: // it requires TLS, whatever the RPC
		case s.Code() != codes.Unavailable && s.Code() != codes.DeadlineExceeded && s.Code() != codes.Canceled:
			return false, true
		}
	}
	return false, false
}

// callWithoutRequest returns how a server ends a call whose handler cannot run.
func callWithoutRequest(ctx context.Context, address, method string, useTLS bool) *status.Status {
	c, err := dialUnauthenticated(address, useTLS, func([]*x509.Certificate) error { return nil })
	if err != nil {
		return status.New(codes.Unavailable, err.Error())
	}
	defer c.Close()
	call, err := c.NewStream(ctx, &grpc.StreamDesc{ClientStreams: true}, method)
	if err == nil {
		_ = call.CloseSend() // RecvMsg returns its error
		err = call.RecvMsg(new(metapb.GetEpochResponse))
	}
	return status.Convert(err)
}

// accepts reports whether a process listens at an address.
func accepts(ctx context.Context, address string) bool {
	conn, err := (&net.Dialer{Timeout: apiclient.ContactTimeout}).DialContext(ctx, "tcp", address)
	if err == nil {
		_ = conn.Close()
	}
	return err == nil
}

// checkPeers repeats the first check with the nodes of a running cluster.
func (i *identity) checkPeers(ctx context.Context, nodes []*metapb.Node) error {
	return startGuard{node: i.Node, cluster: i.cluster, epoch: i.epoch, silence: silenceLimit}.check(ctx, nodes)
}

// checkClusterToJoin probes the nodes that have last registered an old server.
func (i *identity) checkClusterToJoin(ctx context.Context) error {
	var r *metapb.ListNodesResponse
	err := i.retryAtPeers(ctx, apiclient.ContactTimeout, func(ctx context.Context, c *client.Client) (err error) {
		r, err = c.ListNodes(ctx, &metapb.ListNodesRequest{})
		return err
	})
	if err != nil {
		return err
	}
	return i.checkPeers(ctx, slices.DeleteFunc(r.GetNodes(), func(n *metapb.Node) bool { return n.GetFeatureLevel() >= metadata.OldestLevel }))
}

// recheckUpgrade is the second check. An old server may have started since the first, and may lead.
func (i *identity) recheckUpgrade(ctx context.Context) error {
	v := i.machine.View()
	if i.hasLevelFile() || v.StoredLevel() >= metadata.OldestLevel {
		return nil
	}
	return i.checkPeers(ctx, v.Nodes())
}

// checkLeaderLevel refuses to follow a leader that a stopped node holds below stampLevel. Only the
// leader can prove that: the local state may be stale, and a leader of this release raises the level.
func (p *controlPlane) checkLeaderLevel(ctx context.Context) error {
	if p.machine.View().StoredLevel() >= stampLevel {
		return nil
	}
	var r *metapb.GetStatusResponse
	err := apiclient.Retry(ctx, func() (err error) {
		call, cancel := context.WithTimeout(ctx, apiclient.CallTimeout)
		defer cancel()
		r, err = p.client.GetStatus(call, &metapb.GetStatusRequest{})
		if err == nil && apiclient.Leaderless(r) { // this server has answered with its own level
			return fmt.Errorf("%w: no leader has confirmed the feature level", block.ErrUnavailable)
		}
		return err
	})
	if err != nil || r.GetFeatureLevel() >= stampLevel {
		return err
	}
	// That leader reports the lowest level of its nodes, although the stored level may be higher.
	caughtUp := func() bool { return p.machine.View().Index() >= r.GetAppliedIndex() }
	if !wait.Within(ctx, silenceLimit, probePause, caughtUp) {
		return ctx.Err()
	}
	v := p.machine.View()
	return checkNodeLevels(p.Node, v.StoredLevel(), v.Nodes())
}

// checkNodeLevels refuses if another node keeps a leader of oldestRelease below stampLevel. The own
// node does not count, because its registration replaces its level.
func checkNodeLevels(own string, stored uint32, nodes []*metapb.Node) error {
	var old []string
	for _, n := range nodes {
		if n.GetName() != own && max(stored, n.GetFeatureLevel()) < stampLevel {
			old = append(old, fmt.Sprintf("node %q last ran a release of level %d", n.GetName(), n.GetFeatureLevel()))
		}
	}
	if len(old) == 0 {
		return nil
	}
	return fmt.Errorf("%w: this release runs beside %s only from feature level %d, but %s: start this server with %[2]s, "+
		"and first remove each such node or upgrade it to %[2]s; or stop all servers, and then start them with this release",
		block.ErrPrecondition, oldestRelease, stampLevel, strings.Join(old, ", and "))
}

// createLevelFile follows the registration, which is the command that raises the level.
func (e *environment) createLevelFile(context.Context) error {
	if e.hasLevelFile() || e.machine.View().StoredLevel() < metadata.OldestLevel {
		return nil
	}
	if err := os.WriteFile(e.levelFile(), nil, 0o600); err != nil {
		e.log.Debug("cannot record the feature level; the next start reads the log for it", "err", err)
	}
	return nil
}
