package consensus

import (
	"errors"
	"io"
	"sync"
	"time"

	hraft "github.com/hashicorp/raft"
)

// moved is where members are that left the address that the log has of them. The
// leader corrects the log, but when many have moved at once nobody can lead before
// they find each other.
type moved struct {
	mu sync.Mutex
	by map[hraft.ServerID]move
}

// move counts for as long as the log has the address it was made from.
type move struct {
	from, to hraft.ServerAddress
	said     bool // by that member itself: newer than what others heard
}

// now is where to reach a member that the log has at an address.
func (m *moved) now(id hraft.ServerID, logged hraft.ServerAddress) hraft.ServerAddress {
	m.mu.Lock()
	defer m.mu.Unlock()
	if at, told := m.by[id]; told && (at.from == logged || logged == nowhere(id)) {
		return at.to
	}
	return logged
}

// nowhere is the address that the log has of a member whose own another one has by now.
func nowhere(id hraft.ServerID) hraft.ServerAddress { return hraft.ServerAddress("moved:" + id) }

// Find records where another member is; said: by its own word.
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

// Replayed reports whether the machine has applied all that the log held when this node
// started. Before that, which takes a leader, it may know the members of long ago.
func (n *Node) Replayed() bool { return n.raft.AppliedIndex() >= n.held }

// Whereabouts are the addresses of this node and of those that told it theirs, by name.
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

// What the library sends goes to where the member is now. When servers have got
// each other's addresses, another one may answer there, or this node itself: what
// that says does not count, or it would vote twice.

var errOther = errors.New("another member answered at its address")

func (t *transport) send(id hraft.ServerID, target hraft.ServerAddress, call func(hraft.ServerAddress) error, answer *hraft.RPCHeader) error {
	at := t.moved.now(id, target)
	if at == t.LocalAddr() {
		return errOther
	}
	if err := call(at); err != nil {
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

// InstallSnapshot implements hraft.Transport. Its answer does not say whose it is, and another
// member would lose newer entries by it, so a heartbeat asks first.
func (t *transport) InstallSnapshot(id hraft.ServerID, target hraft.ServerAddress, args *hraft.InstallSnapshotRequest, resp *hraft.InstallSnapshotResponse, data io.Reader) error {
	beat := &hraft.AppendEntriesRequest{RPCHeader: args.RPCHeader, Term: args.Term}
	if err := t.AppendEntries(id, target, beat, new(hraft.AppendEntriesResponse)); err != nil {
		return err
	}
	return t.NetworkTransport.InstallSnapshot(id, t.moved.now(id, target), args, resp, data)
}

// TimeoutNow implements hraft.Transport.
func (t *transport) TimeoutNow(id hraft.ServerID, target hraft.ServerAddress, args *hraft.TimeoutNowRequest, resp *hraft.TimeoutNowResponse) error {
	return t.send(id, target, func(at hraft.ServerAddress) error { return t.NetworkTransport.TimeoutNow(id, at, args, resp) }, &resp.RPCHeader)
}
