package consensus

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"slices"
	"sync"
	"time"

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

// moved overrides outdated addresses in the Raft configuration. The leader normally corrects them,
// but if many members move at once, they must find each other before they can elect one.
type moved struct {
	mu sync.Mutex
	by map[hraft.ServerID]move
}

// move is an override, valid while the configuration still has the old address.
type move struct {
	from, to hraft.ServerAddress
	said     bool // announced by the member itself, which outranks second-hand reports
}

// now returns the current address of a member, given its configured one.
func (m *moved) now(id hraft.ServerID, logged hraft.ServerAddress) hraft.ServerAddress {
	m.mu.Lock()
	defer m.mu.Unlock()
	if at, told := m.by[id]; told && (at.from == logged || logged == placeholderAddress(id)) {
		return at.to
	}
	return logged
}

// placeholderAddress is the placeholder for a member whose address was taken by another.
func placeholderAddress(id hraft.ServerID) hraft.ServerAddress {
	return hraft.ServerAddress("moved:" + id)
}

// Find records another member's current address. said is true if that member announced it.
func (n *Node) Find(node, address string, said bool) {
	id, to := hraft.ServerID(node), hraft.ServerAddress(address)
	var from hraft.ServerAddress
	for _, s := range n.raft.GetConfiguration().Configuration().Servers {
		if s.ID == id && node != n.config.Node {
			from = s.Address
		}
	}
	if from == "" || address == "" {
		return
	}
	n.moved.mu.Lock()
	defer n.moved.mu.Unlock()
	if old := n.moved.by[id]; said || !old.said || old.from != from {
		n.moved.by[id] = move{from: from, to: to, said: said}
	}
}

// Replayed reports whether the machine has applied all entries that the log held at start-up, which
// requires a leader. Until then its view of the members may be outdated.
func (n *Node) Replayed() bool { return n.raft.AppliedIndex() >= n.held }

// Whereabouts returns this node's address and those announced to it, by node name.
func (n *Node) Whereabouts() map[string]string {
	list := map[string]string{n.config.Node: n.Address()}
	n.moved.mu.Lock()
	defer n.moved.mu.Unlock()
	for id, at := range n.moved.by {
		if at.said {
			list[string(id)] = string(at.to)
		}
	}
	return list
}

// The transport sends to each member's current address. If servers swapped addresses, the wrong
// server, or this one, may answer. Such answers are discarded, or that server would vote twice.

var errOther = errors.New("another member answered at its address")

func (t *transport) send(id hraft.ServerID, target hraft.ServerAddress, call func(hraft.ServerAddress) error, answer *hraft.RPCHeader) error {
	at := t.node.moved.now(id, target)
	if at == t.LocalAddr() {
		return errOther
	}
	err := call(at)
	for i := 0; i < maxPool && errors.Is(err, net.ErrClosed); i++ { // pooled, and closed by the policy
		err = call(at)
	}
	if err != nil {
		return err
	}
	if len(answer.ID) > 0 && hraft.ServerID(answer.ID) != id {
		return errOther
	}
	t.answered.Store(id, time.Now())
	return nil
}

// RequestVote implements hraft.Transport.
func (t *transport) RequestVote(id hraft.ServerID, target hraft.ServerAddress, args *hraft.RequestVoteRequest, resp *hraft.RequestVoteResponse) error {
	return t.send(id, target, func(at hraft.ServerAddress) error { return t.NetworkTransport.RequestVote(id, at, args, resp) }, &resp.RPCHeader)
}

// RequestPreVote implements hraft.WithPreVote.
func (t *transport) RequestPreVote(id hraft.ServerID, target hraft.ServerAddress, args *hraft.RequestPreVoteRequest, resp *hraft.RequestPreVoteResponse) error {
	return t.send(id, target, func(at hraft.ServerAddress) error { return t.NetworkTransport.RequestPreVote(id, at, args, resp) }, &resp.RPCHeader)
}

// InstallSnapshot implements hraft.Transport. The response does not identify its sender, and the
// wrong member would lose newer entries, so a heartbeat verifies the peer first.
func (t *transport) InstallSnapshot(id hraft.ServerID, target hraft.ServerAddress, args *hraft.InstallSnapshotRequest, resp *hraft.InstallSnapshotResponse, data io.Reader) error {
	beat := &hraft.AppendEntriesRequest{RPCHeader: args.RPCHeader, Term: args.Term}
	if err := t.appendNow(id, target, beat, new(hraft.AppendEntriesResponse)); err != nil {
		return err
	}
	return t.NetworkTransport.InstallSnapshot(id, t.node.moved.now(id, target), args, resp, data)
}

// TimeoutNow implements hraft.Transport.
func (t *transport) TimeoutNow(id hraft.ServerID, target hraft.ServerAddress, args *hraft.TimeoutNowRequest, resp *hraft.TimeoutNowResponse) error {
	return t.send(id, target, func(at hraft.ServerAddress) error { return t.NetworkTransport.TimeoutNow(id, at, args, resp) }, &resp.RPCHeader)
}
