package service

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/detail"
	"github.com/gabion-storage/gabion/internal/remedy"
	"github.com/gabion-storage/gabion/raft/internal/liveness"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// "Readmission" in raft/metadata/NODES.md describes the steps, and why they are safe.

// ReadmitNode implements the API.
func (s *nodeAPI) ReadmitNode(ctx context.Context, in *metapb.ReadmitNodeRequest) (*metapb.Node, error) {
	_, n, err := s.store.readNode(ctx, in.GetName())
	if err != nil {
		return nil, err
	}
	if err := s.readmit(ctx, n); err != nil {
		return nil, err
	}
	return findNode(s.store.view(), n.GetName())
}

// readmitFor readmits a node if that makes it accept a directory.
func (s *nodeAPI) readmitFor(ctx context.Context, node, directory string) error {
	n := s.store.view().Node(node)
	if err := metadata.CheckDirectory(n, directory); err == nil || slices.Contains(n.GetReadmission().GetRetired(), directory) {
		return err
	}
	return s.readmit(ctx, n)
}

// readmit retires a node's data directory, and takes its server out of the Raft configuration.
func (s *nodeAPI) readmit(ctx context.Context, n *metapb.Node) error {
	if !query.AwaitsServer(n) {
		if err := s.mayRetire(ctx, n); err != nil {
			return err
		}
		c := &metapb.ReadmitNode{Name: n.GetName(), Process: n.GetProcess()}
		if _, err := s.store.propose(ctx, &metapb.Command{Kind: &metapb.Command_ReadmitNode{ReadmitNode: c}}); err != nil {
			return err
		}
	}
	return s.consensus.Expel(ctx, n.GetName())
}

// mayRetire refuses a node whose server may still run.
func (s *nodeAPI) mayRetire(ctx context.Context, n *metapb.Node) error {
	name := n.GetName()
	ctx, cancel := context.WithTimeout(ctx, liveness.ProbeTimeout)
	defer cancel()
	if name == s.consensus.Name() || n.GetMetadataAddress() != "" && s.prober.Probe(ctx, n) == nil {
		return fmt.Errorf("%w: the server of node %q runs at %s: stop it first, or give the new server another name",
			block.ErrInUse, name, n.GetMetadataAddress())
	}
	// A server that sends no heartbeats may still be the one that completes the quorum.
	if s.nodes.HeardRecently(name) || time.Since(s.consensus.LastAnswer(name)) < raftSilence {
		return fmt.Errorf("%w: node %q can be readmitted when its old server has been silent for %v: if that still runs, stop it first",
			block.ErrUnavailable, name, s.config.DownAfter)
	}
	return nil
}

// raftSilence is longer than the interval between Raft's calls to any running member.
const raftSilence = 2 * time.Second

// prepareJoin clears the way for a server that joins under a name that the cluster knows or knew.
func (s *nodeAPI) prepareJoin(ctx context.Context, in *metapb.RegisterNodeRequest) error {
	name, directory := in.GetNode().GetName(), in.GetNode().GetDirectory()
	v := s.store.view()
	switch n := v.Node(name); {
	case query.AwaitsServer(n):
		if err := metadata.CheckDirectory(n, directory); err != nil {
			return err
		}
		return s.readmit(ctx, n) // the first attempt may have ended before the expulsion
	case !in.GetReadmit():
		return nil
	case n == nil:
		return s.endFormerDrain(ctx, v, name)
	}
	return s.readmitFor(ctx, name, directory)
}

// endFormerDrain ends the drain that preceded a node's removal, so that its disks take data again.
func (s *nodeAPI) endFormerDrain(ctx context.Context, v *metadata.View, node string) error {
	c, removed := &metapb.MarkDisks{Mark: metapb.MarkDisks_KEPT}, fmt.Sprintf(detail.NodeRemoved, node)
	for _, d := range v.Disks() {
		if d.GetDrained() && !d.GetCorruption().GetDrained() && d.GetProblem() == removed {
			c.Disks = append(c.Disks, d.GetId())
		}
	}
	if c.Disks == nil {
		return nil
	}
	_, err := s.store.propose(ctx, &metapb.Command{Kind: &metapb.Command_MarkDisks{MarkDisks: c}})
	return err
}

// checkHasSpare refuses to remove a node whose data has nowhere to go. The state machine's refusal
// would suggest a drain, which is refused too.
func checkHasSpare(v *metadata.View, node string, disks []string) error {
	if query.CheckDrain(v, disks) == nil {
		return nil
	}
	return fmt.Errorf("%w: disks of node %q hold data that the other nodes cannot take: add a node with a disk first; or, %s",
		block.ErrInUse, node, remedy.Readmit(node))
}
