package service

import (
	"context"
	"fmt"
	"time"

	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

const (
	// probeAfter is how long a node may be silent before a decision that depends on it triggers a
	// probe.
	probeAfter = 250 * time.Millisecond
	// doubtAfter replaces probeAfter when another node wants to take over, which suggests that it
	// failed to reach this one.
	doubtAfter = 10 * time.Millisecond
	// probeTimeout is the timeout of a probe.
	probeTimeout = 500 * time.Millisecond
)

// answers reports whether a node's server is alive. It probes a node that was not heard from
// recently, sharing the probe among callers. A node that fails the probe counts as down, without
// further probes, until it is heard from again. Failures are thus detected on demand, and an idle
// cluster sends no probes.
func (s *Service) answers(ctx context.Context, v *metadata.View, node string) bool {
	return s.answersSince(ctx, v, node, probeAfter)
}

// answersSince is like answers, but probes after the given period of silence.
func (s *Service) answersSince(ctx context.Context, v *metadata.View, node string, silence time.Duration) bool {
	if node == s.consensus.Name() || v.Node(node).GetMetadataAddress() == "" || !s.nodes.up(node) || s.nodes.heardWithin(node, silence) {
		return s.nodes.up(node)
	}
	asked := s.questions.DoChan(node, func() (any, error) {
		ctx, cancel := context.WithTimeout(s.life, probeTimeout)
		defer cancel()
		began, halfway := s.config.Clock(), time.Now().Add(probeTimeout/2)
		err := s.ask(ctx, s.machine.View().Node(node))
		switch {
		case err == nil:
			s.nodes.answered(node)
		case s.consensus.LastAnswer(node).After(halfway): // too busy for a new connection, but alive
		case s.life.Err() == nil && s.nodes.missed(node, began):
			s.log.Info("node did not answer a probe; other nodes may take over its volumes", "node", node, "err", err)
		}
		return nil, nil
	})
	select {
	case <-asked:
	case <-ctx.Done():
	}
	return s.nodes.up(node)
}

// answered records that a node answered a probe. That does not postpone the time at which it counts
// as down: a server that is reachable but reaches no other can neither serve nor resign.
func (n *nodes) answered(node string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if l, known := n.lives[node]; known {
		l.probed = n.clock()
		n.lives[node] = l
	}
}

// ask returns nil if the registered server of a node answers.
func (s *Service) ask(ctx context.Context, n *metapb.Node) error {
	process, err := s.processAt(ctx, n)
	if err == nil && process != "" && process != n.GetProcess() {
		err = fmt.Errorf("%w: its server has restarted and is not registered yet", block.ErrUnavailable)
	}
	return err
}

// processAt returns the id of the process at a node's registered address; older servers return "".
// It uses a new connection, because an existing one may be backing off after earlier failures.
func (s *Service) processAt(ctx context.Context, n *metapb.Node) (string, error) {
	conn, err := s.forward.dial(n.GetMetadataAddress())
	if err != nil {
		return "", fmt.Errorf("%w: server %q: %w", block.ErrUnavailable, n.GetMetadataAddress(), err)
	}
	defer conn.Close()
	r, err := metapb.NewMetadataClient(conn).GetProgress(ctx, &metapb.GetProgressRequest{Node: n.GetName()})
	return r.GetProcess(), metapb.FromStatus(err)
}

// checkClone refuses a new process while the node's registered process still answers: one of them
// runs on a cloned machine, with the same directory and disks. This delays a normal restart only if
// the old address drops packets.
func (s *Service) checkClone(ctx context.Context, n *metapb.Node, process string) error {
	if process == "" || process == n.GetProcess() || n.GetMetadataAddress() == "" || !s.nodes.up(n.GetName()) {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	if runs, err := s.processAt(ctx, n); err != nil || runs == "" || runs != n.GetProcess() {
		return nil
	}
	return fmt.Errorf("%w: another server of node %q runs at %s: if this machine is a clone of that one, give this server another name, an empty --data and empty disks",
		block.ErrInUse, n.GetName(), n.GetMetadataAddress())
}
