package service

import (
	"context"
	"fmt"
	"time"

	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

const (
	// askAfter is how old a sign of life may be where it matters now whether a node's server is there.
	askAfter = 250 * time.Millisecond
	// doubtAfter is askAfter where somebody is about to take the node's place, who most likely did not reach it.
	doubtAfter = 10 * time.Millisecond
	// askLimit is how long a server may take to say that it is.
	askLimit = 500 * time.Millisecond
)

// answers reports whether a node's server is there now. Who was not heard of just
// before is asked, once for all that want to know; one that does not answer counts
// as down until it is heard of again, and is not asked again before. So a frozen
// process, one that was killed and a machine that vanished are noticed when
// somebody needs to know, and a cell at rest costs nothing.
func (s *Service) answers(ctx context.Context, v *metadata.View, node string) bool {
	return s.answersSince(ctx, v, node, askAfter)
}

// answersSince is answers, of a node that is asked if it was not heard of for that long.
func (s *Service) answersSince(ctx context.Context, v *metadata.View, node string, silence time.Duration) bool {
	if node == s.consensus.Name() || v.Node(node).GetMetadataAddress() == "" || !s.nodes.up(node) || s.nodes.heardWithin(node, silence) {
		return s.nodes.up(node)
	}
	asked := s.questions.DoChan(node, func() (any, error) {
		ctx, cancel := context.WithTimeout(s.life, askLimit)
		defer cancel()
		began, halfway := s.config.Clock(), time.Now().Add(askLimit/2)
		err := ask(ctx, s.machine.View().Node(node))
		switch {
		case err == nil:
			s.nodes.heard(s.machine.View(), node, nil)
		case s.consensus.LastAnswer(node).After(halfway): // too busy for a new connection, but alive
		case s.life.Err() == nil && s.nodes.missed(node, began):
			s.log.Warn("node did not answer a probe; other nodes may take over its volumes", "node", node, "err", err)
		}
		return nil, nil
	})
	select {
	case <-asked:
	case <-ctx.Done():
	}
	return s.nodes.up(node)
}

// ask returns nil if the registered server of a node answers.
func ask(ctx context.Context, n *metapb.Node) error {
	process, err := processAt(ctx, n)
	if err == nil && process != "" && process != n.GetProcess() {
		err = fmt.Errorf("%w: its server has restarted and is not registered yet", block.ErrUnavailable)
	}
	return err
}

// processAt is the process of a node that answers where it registered; empty: a server of before, which does not say. The
// connection is a new one: an old one may be in a pause after failures, and says nothing of now.
func processAt(ctx context.Context, n *metapb.Node) (string, error) {
	conn, err := grpc.NewClient("passthrough:///"+n.GetMetadataAddress(), client.DialOptions()...)
	if err != nil {
		return "", fmt.Errorf("%w: server %q: %w", block.ErrUnavailable, n.GetMetadataAddress(), err)
	}
	defer conn.Close()
	r, err := metapb.NewMetadataClient(conn).GetProgress(ctx, &metapb.GetProgressRequest{Node: n.GetName()})
	return r.GetProcess(), metapb.FromStatus(err)
}

// checkCopy refuses a process while the one that is registered for its node answers: one of the two runs on a copy of the
// other's machine, with the same directory and disks. A restart waits for that only if its old address swallows the question.
func (s *Service) checkCopy(ctx context.Context, n *metapb.Node, process string) error {
	if process == "" || process == n.GetProcess() || n.GetMetadataAddress() == "" || !s.nodes.up(n.GetName()) {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, askLimit)
	defer cancel()
	if runs, err := processAt(ctx, n); err != nil || runs == "" || runs != n.GetProcess() {
		return nil
	}
	return fmt.Errorf("%w: another server of node %q runs at %s: if this machine is a clone of that one, give this server another name, an empty --data and empty disks",
		block.ErrInUse, n.GetName(), n.GetMetadataAddress())
}
