package consensus

import (
	"sync"
	"sync/atomic"
	"time"

	hraft "github.com/hashicorp/raft"
)

// Raft recognises a new leader only after it has stored the new term. This file lets a server whose
// data directory hangs or is full follow the leadership nevertheless, so that it still forwards
// calls. Safety does not depend on it.

// claim is the sender of a heartbeat.
type claim struct {
	node, address string
	term          uint64
}

// claims keeps the claim of the newest term.
type claims struct {
	mu     sync.Mutex // serializes changes
	newest atomic.Pointer[claim]
}

// add reports whether c is of a newer term than all before.
func (cs *claims) add(c claim) bool {
	cs.mu.Lock()
	defer cs.mu.Unlock()
	if old := cs.newest.Load(); old != nil && old.term >= c.term {
		return false
	}
	cs.newest.Store(&c)
	return true
}

// SetHeartbeatHandler implements hraft.Transport.
func (t *transport) SetHeartbeatHandler(handle func(hraft.RPC)) {
	t.NetworkTransport.SetHeartbeatHandler(func(rpc hraft.RPC) {
		if beat, ok := rpc.Command.(*hraft.AppendEntriesRequest); ok {
			if err := t.node.checkHeartbeat(claim{string(beat.ID), string(beat.Addr), beat.Term}); err != nil {
				rpc.Respond(new(hraft.AppendEntriesResponse), err)
				return
			}
		}
		answer, inner := make(chan hraft.RPCResponse, 1), rpc
		inner.RespChan = answer
		handle(inner)
		select {
		case a := <-answer:
			if resp, ok := a.Response.(*hraft.AppendEntriesResponse); ok {
				resp.NoRetryBackoff = t.node.patient() // Raft has no use for the field in a heartbeat
			}
			rpc.RespChan <- a
		default: // Raft has shut down
		}
	})
}

// checkHeartbeat notes a heartbeat. It refuses one for which Raft would write the term behind a
// write that hangs, because each would hold a goroutine and a connection.
func (n *Node) checkHeartbeat(c claim) error {
	select {
	case <-n.started:
	default:
		return nil
	}
	news := n.claims.add(c)
	term := n.raft.CurrentTerm()
	if n.leadership.depose(c.term) || news {
		n.leadership.wake()
	}
	if n.hangs() && (c.term > term || c.term == term && n.raft.State() != hraft.Follower) {
		return errAppend
	}
	return nil
}

// successor returns the leader, if Raft has yet to recognise it.
func (n *Node) successor() (claim, bool) {
	c, term := n.claims.newest.Load(), n.raft.CurrentTerm()
	if c == nil {
		return claim{}, false
	}
	return *c, c.term > term || c.term == term && n.hangs() && n.raft.State() != hraft.Leader
}

// hangs reports whether a write to the log, or of the term, takes too long.
func (n *Node) hangs() bool { return n.logs.stalled(time.Now()) > hungAfter*n.config.Timing.Election }

// withholds reports whether the transport must send nothing to followers. A hung leader falls silent
// only if the other voters are enough to replace it; otherwise it can still confirm reads.
func (n *Node) withholds() bool {
	if !n.hangs() {
		return n.logs.hasGap()
	}
	<-n.started
	voters, _ := n.Members()
	return len(voters) > 2 || n.logs.hasGap()
}
