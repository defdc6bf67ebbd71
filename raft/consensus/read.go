package consensus

import (
	"context"
	"errors"
	"fmt"
	"time"

	hraft "github.com/hashicorp/raft"

	"github.com/gabion-storage/gabion/internal/block"
)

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
