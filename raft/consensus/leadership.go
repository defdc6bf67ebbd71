package consensus

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"time"

	hraft "github.com/hashicorp/raft"

	"github.com/gabion-storage/gabion/internal/wait"
)

// Leadership is this node's view of who leads.
type Leadership struct {
	// Leads is true if this node is the leader and has committed an entry in its term, so Read and
	// Apply work.
	Leads bool
	// Term in which it leads.
	Term uint64
}

type leadership struct {
	mu      sync.Mutex
	now     Leadership
	changed signal
}

func (l *leadership) get() (Leadership, <-chan struct{}) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.now, l.changed.wait()
}

// set wakes all waiters even if nothing changed, so that they recheck Raft.
func (l *leadership) set(to Leadership) {
	l.mu.Lock()
	l.now = to
	l.mu.Unlock()
	l.wake()
}

// depose ends a leadership of a term before the given one, and reports whether there was one.
func (l *leadership) depose(term uint64) bool {
	l.mu.Lock()
	led := l.now.Leads && l.now.Term < term
	if led {
		l.now = Leadership{}
	}
	l.mu.Unlock()
	return led
}

// wake wakes all waiters.
func (l *leadership) wake() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.changed.fire()
}

// observe wakes waiters when another server becomes the leader or is forgotten, and ends the held
// calls of a former leader. The observer does its work in the filter function.
func (n *Node) observe() {
	n.raft.RegisterObserver(hraft.NewObserver(nil, false, func(o *hraft.Observation) bool {
		switch data := o.Data.(type) {
		case hraft.LeaderObservation:
			if data.LeaderID == "" {
				time.AfterFunc(n.timeLeft(), n.leadership.wake)
			}
			n.leadership.wake()
		case hraft.RaftState:
			n.followers.doubtAll()
		}
		return false
	}))
}

// Leadership returns the present state and a channel that is closed when it,
// or what Leader says, may have changed.
func (n *Node) Leadership() (Leadership, <-chan struct{}) { return n.leadership.get() }

// Leader is the name and raft address of the leader as this node knows it,
// empty if it knows none.
func (n *Node) Leader() (node, address string) {
	if c, ok := n.successor(); ok {
		return c.node, c.address
	}
	a, id := n.raft.LeaderWithID()
	if id == "" {
		if c, ok := n.quietLeader(); ok {
			return c.node, c.address
		}
	}
	return string(id), string(a)
}

// lead follows raft's leadership. It publishes a term only after a barrier was
// committed in it: before that the commit index of a new leader may be older
// than what its predecessor acknowledged.
func (n *Node) lead() {
	for {
		select {
		case leads := <-n.raft.LeaderCh():
			n.leadership.set(Leadership{})
			if leads {
				n.establish()
			}
		case <-n.failed: // halt: see DESIGN.md
			n.leadership.set(Leadership{})
			n.gate.close()
			n.gate.drain()
			n.stream.leave()
			if err := n.raft.Shutdown().Error(); err != nil {
				n.log.Error("raft did not stop", "err", err)
			}
			return
		case <-n.lifetime.Done():
			return
		}
	}
}

func (n *Node) establish() {
	for n.raft.State() == hraft.Leader {
		term := n.raft.CurrentTerm()
		index, err := n.barrier()
		if err == nil && n.raft.CurrentTerm() == term {
			n.fsm.applied.advance(index)
			n.leadership.set(Leadership{Leads: true, Term: term})
			n.log.Info("became the metadata leader", "term", term, "index", index)
			n.correctAddress()
			return
		}
		if !wait.Sleep(n.lifetime, 50*time.Millisecond) {
			return
		}
	}
}

// barrier commits an entry of this term and waits until everything before it
// is applied.
func (n *Node) barrier() (uint64, error) {
	if !n.gate.enter() {
		return 0, hraft.ErrRaftShutdown
	}
	defer n.gate.leave()
	future := n.raft.Barrier(acceptance)
	if err := future.Error(); err != nil {
		return 0, err
	}
	indexed, ok := future.(hraft.IndexFuture)
	if !ok {
		return 0, errors.New("raft's barrier has no index")
	}
	return indexed.Index(), nil
}

// correctAddress updates this node's address in the configuration, since no other server could
// reach it to do so.
func (n *Node) correctAddress() {
	ctx, cancel := context.WithTimeout(context.Background(), acceptance)
	defer cancel()
	if err := n.Admit(ctx, n.config.Node, n.Address()); err != nil {
		n.log.Log(ctx, failureLevel(err), "cannot record this server's raft address", "err", err)
	}
}

// Raft recognises a new leader only after it has stored the new term. Claims let a server whose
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
