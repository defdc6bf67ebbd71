package consensus

import (
	"context"
	"errors"
	"fmt"
	"time"

	hraft "github.com/hashicorp/raft"

	"github.com/gabion-storage/gabion/internal/block"
)

// acceptance bounds the wait for raft's main loop, so that a caller without a
// deadline is not held by a leader whose disk hangs.
const acceptance = 10 * time.Second

// Apply commits a command, waits until this node has applied it, and returns the machine's response
// and the log index. Concurrent calls share a disk sync.
//
// After ErrUnavailable or ErrTooLarge the command is never applied. After ErrUnknown it may be,
// which includes ctx ending before the outcome is known.
func (n *Node) Apply(ctx context.Context, command []byte) (response any, index uint64, err error) {
	if len(command) > MaxCommand {
		return nil, 0, fmt.Errorf("%w: the command has %d bytes; the limit is %d", block.ErrTooLarge, len(command), MaxCommand)
	}
	if err := n.enter(ctx); err != nil {
		return nil, 0, fmt.Errorf("%w: %w", block.ErrUnavailable, err)
	}
	// A failed append would cost a sole voter its leadership, and with it reads and heartbeats.
	if n.stuck() || n.logs.starved.Load() && n.storageFull() {
		n.gate.leave()
		return nil, 0, fmt.Errorf("%w: %w", block.ErrUnavailable, n.storageError())
	}
	future, done, err := n.submit(func() hraft.ApplyFuture { return n.raft.Apply(wrap(command), enqueueTimeout(ctx)) })
	if err != nil {
		return nil, 0, outcome(err)
	}
	switch err := n.awaitUnlessHung(ctx, done); {
	case err != nil && errors.Is(err, ctx.Err()):
		return nil, 0, fmt.Errorf("%w: the command was submitted and may still be committed: %w", block.ErrUnknown, err)
	case err != nil:
		return nil, 0, outcome(err)
	}
	if h, ok := future.Response().(halted); ok {
		return nil, 0, fmt.Errorf("%w: the metadata service halted: %w", block.ErrUnknown, h.err)
	}
	return future.Response(), future.Index(), nil
}

// await waits for a Raft future, which has no deadline, and then leaves the gate. The goroutine
// cannot leak: Raft resolves every future while it runs, and is shut down only after the gate has
// drained.
func (n *Node) await(future hraft.Future) <-chan error {
	done := make(chan error, 1)
	n.gate.wait.Go(func() { done <- future.Error() })
	n.gate.leave()
	return done
}

// submit is like await, for a request that waits until Raft's main loop accepts it.
func (n *Node) submit(request func() hraft.ApplyFuture) (hraft.ApplyFuture, <-chan error, error) {
	var future hraft.ApplyFuture
	accepted, done := make(chan error), make(chan error, 1)
	n.gate.wait.Go(func() {
		future = request()
		close(accepted)
		done <- future.Error()
	})
	n.gate.leave()
	if err := n.awaitUnlessHung(context.Background(), accepted); err != nil {
		return nil, nil, err
	}
	return future, done, nil
}

// awaitUnlessHung waits for a result of Raft's main loop. The loop may hang in a write, so it gives
// up when that has lasted too long, or another leader appears.
func (n *Node) awaitUnlessHung(ctx context.Context, done <-chan error) error {
	for {
		_, changed := n.leadership.get()
		if _, replaced := n.successor(); replaced {
			select {
			case err := <-done:
				return err
			case <-time.After(n.config.Timing.Election): // a loop that works has answered by now
				return errNotLeader
			}
		}
		if n.stuck() {
			return n.storageError()
		}
		select {
		case err := <-done:
			return err
		case <-changed:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// outcome classifies a Raft error by whether the entry may have reached the log.
func outcome(err error) error {
	switch {
	case errors.Is(err, hraft.ErrNotLeader), errors.Is(err, hraft.ErrLeadershipTransferInProgress), errors.Is(err, hraft.ErrEnqueueTimeout),
		errors.Is(err, errSilent):
		return fmt.Errorf("%w: %w", block.ErrUnavailable, err)
	default:
		return fmt.Errorf("%w: %w", block.ErrUnknown, err)
	}
}

func enqueueTimeout(ctx context.Context) time.Duration {
	if deadline, ok := ctx.Deadline(); ok {
		return max(min(time.Until(deadline), acceptance), time.Millisecond)
	}
	return acceptance
}

// Read returns when this node has applied everything committed before the call, so a following read
// of the machine is linearizable. The machine has reached at least index. ErrUnavailable means that
// this node is not the leader, or cannot confirm that it is.
func (n *Node) Read(ctx context.Context) (index uint64, err error) {
	if err := n.enter(ctx); err != nil {
		return 0, fmt.Errorf("%w: %w", block.ErrUnavailable, err)
	}
	defer n.gate.leave()
	term, err := n.term(ctx)
	if err != nil {
		return 0, err
	}
	index = n.raft.CommitIndex()
	switch err := n.confirm(ctx, term); {
	case err != nil:
		return 0, fmt.Errorf("%w: leadership not confirmed: %w", block.ErrUnavailable, err)
	case !n.fsm.applied.wait(ctx, index, n.failed):
		return 0, fmt.Errorf("%w: the log is not applied up to index %d yet", block.ErrUnavailable, index)
	}
	return index, nil
}

var errNotLeader = errors.New("this server lost leadership")

// confirm returns when a majority of the voters has accepted a message of this term that was sent
// after the call. The library's VerifyLeader only prompts the heartbeats: its result also counts
// learners, and answers to earlier messages.
func (n *Node) confirm(ctx context.Context, term uint64) error {
	since := n.followers.sent.Load()
	for prompted := false; ; prompted = true {
		state, changed := n.leadership.get()
		voters, _ := n.Members()
		confirmed, answered := n.followers.confirmed(n.config.Node, voters, term, since)
		switch {
		case state != Leadership{Leads: true, Term: term}, n.raft.State() != hraft.Leader, n.raft.CurrentTerm() != term:
			return errNotLeader
		case confirmed:
			return nil
		case !prompted:
			select {
			case n.prompt <- struct{}{}:
			default:
			}
		}
		select {
		case <-answered:
		case <-changed:
		case <-n.closing:
			return block.ErrShutdown
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// promptHeartbeats has Raft send heartbeats for the reads that wait. It takes the wait for Raft's
// main loop, which a hung log blocks, off the readers.
func (n *Node) promptHeartbeats() {
	for {
		select {
		case <-n.prompt:
			n.raft.VerifyLeader()
		case <-n.lifetime.Done():
			return
		}
	}
}

// term is the term this node leads. A leader that is about to commit its first
// entry is waited for; a follower is refused at once.
func (n *Node) term(ctx context.Context) (uint64, error) {
	for {
		state, changed := n.leadership.get()
		term := n.raft.CurrentTerm()
		if state == (Leadership{Leads: true, Term: term}) && n.raft.State() == hraft.Leader {
			return term, nil
		}
		if _, replaced := n.successor(); replaced || n.raft.State() != hraft.Leader {
			return 0, n.noLeader()
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return 0, fmt.Errorf("%w: waiting for the new leader's first commit: %w", block.ErrUnavailable, ctx.Err())
		case <-n.closing:
			return 0, fmt.Errorf("%w: the metadata service is stopping", block.ErrShutdown)
		}
	}
}

func (n *Node) noLeader() error {
	const text = "no leader of the metadata service is known here: a majority of its voters must run and reach each other"
	if problem := n.storageProblem(time.Now()); problem != "" {
		return fmt.Errorf("%w: %s; on node %s, %s", block.ErrUnavailable, text, n.config.Node, problem)
	}
	return fmt.Errorf("%w: %s", block.ErrUnavailable, text)
}
