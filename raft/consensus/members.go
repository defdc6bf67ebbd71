package consensus

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"

	hraft "github.com/hashicorp/raft"

	"github.com/gabion-storage/gabion/internal/block"
)

// AddVoter makes a server a voter, or corrects its address. Only the leader
// can. ErrUnknown as for Apply; repeating it is safe.
//
// Only tests choose voters by hand; Pilot does it in a server.
func (n *Node) AddVoter(ctx context.Context, node, address string) error {
	return n.change(ctx, func() hraft.IndexFuture {
		return n.promote(hraft.ServerID(node), hraft.ServerAddress(address), 0, enqueueTimeout(ctx))
	})
}

// Admit adds a server as a non-voter, which receives the state and the log, or corrects an existing
// member's address. It works only on the leader.
func (n *Node) Admit(ctx context.Context, node, address string) error {
	for _, s := range n.raft.GetConfiguration().Configuration().Servers {
		if s.ID == hraft.ServerID(node) && s.Address == hraft.ServerAddress(address) {
			return nil
		}
	}
	for _, s := range n.raft.GetConfiguration().Configuration().Servers {
		if s.ID != hraft.ServerID(node) && s.Address == hraft.ServerAddress(address) { // addresses must be unique
			if err := n.readdress(ctx, s.ID, placeholderAddress(s.ID)); err != nil {
				return err
			}
		}
	}
	if voters, learners := n.Members(); !slices.Contains(voters, node) && !slices.Contains(learners, node) {
		n.followers.admitted(node, n.raft.CurrentTerm())
	}
	return n.readdress(ctx, hraft.ServerID(node), hraft.ServerAddress(address))
}

// Expel removes a member at once, even a voter. It works only on the leader. The member must not be
// needed for the quorum, and the Application must give it no address, or Pilot adds it again.
func (n *Node) Expel(ctx context.Context, node string) error {
	return n.change(ctx, func() hraft.IndexFuture {
		return n.raft.RemoveServer(hraft.ServerID(node), 0, enqueueTimeout(ctx))
	})
}

// failureLevel is the log level of a failed change of membership. A change of leader interrupts
// such a change, which is routine: the next leader repeats it.
func failureLevel(err error) slog.Level {
	if errors.Is(err, block.ErrUnavailable) || errors.Is(err, block.ErrUnknown) {
		return slog.LevelInfo
	}
	return slog.LevelWarn
}

func (n *Node) readdress(ctx context.Context, id hraft.ServerID, address hraft.ServerAddress) error {
	return n.change(ctx, func() hraft.IndexFuture { // for a voter, this changes only the address
		return n.raft.AddNonvoter(id, address, 0, enqueueTimeout(ctx))
	})
}

func (n *Node) change(ctx context.Context, request func() hraft.IndexFuture) error {
	if err := n.enter(ctx); err != nil {
		return fmt.Errorf("%w: %w", block.ErrUnavailable, err)
	}
	select {
	case err := <-n.await(request()):
		if err != nil {
			return outcome(err)
		}
		return nil
	case <-ctx.Done():
		return fmt.Errorf("%w: change of membership: %w", block.ErrUnknown, ctx.Err())
	}
}
