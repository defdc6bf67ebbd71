package consensus

import (
	"context"
	"errors"
	"fmt"
	"time"

	hraft "github.com/hashicorp/raft"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/wait"
)

// wakeCompactor wakes compact before its next tick.
func (n *Node) wakeCompactor() {
	select {
	case n.compactNow <- struct{}{}:
	default:
	}
}

// compact takes snapshots according to the policy. Entries replayed at start-up count as new, since
// an extra snapshot is harmless.
func (n *Node) compact() {
	p := n.config.Policy
	tick := time.NewTicker(p.Check)
	defer tick.Stop()
	var commands, bytes int64
	at := time.Now()
	for {
		select {
		case <-tick.C:
		case <-n.compactNow:
		case <-n.lifetime.Done():
			return
		}
		n.recordJoined()
		nowCommands, nowBytes := n.fsm.count.Load(), n.logs.bytes.Load()
		applied := nowCommands - commands
		due := applied >= int64(p.Commands) || nowBytes-bytes >= p.Bytes || time.Since(at) >= p.Age
		if applied == 0 || !due {
			continue
		}
		if err := n.Snapshot(context.Background()); err != nil {
			n.log.Warn("metadata snapshot failed; the log cannot be compacted until one succeeds", "err", err)
			if !wait.Sleep(n.lifetime, p.Check) {
				return
			}
			continue
		}
		commands, bytes, at = nowCommands, nowBytes, time.Now()
	}
}

// Snapshot durably writes the current state and truncates the log, without blocking Apply.
func (n *Node) Snapshot(ctx context.Context) error {
	if err := n.enter(ctx); err != nil {
		return fmt.Errorf("%w: %w", block.ErrUnavailable, err)
	}
	select {
	case err := <-n.await(n.raft.Snapshot()):
		if err != nil && !errors.Is(err, hraft.ErrNothingNewToSnapshot) {
			return fmt.Errorf("metadata snapshot: %w", err)
		}
		return nil
	case <-ctx.Done():
		return fmt.Errorf("metadata snapshot: %w", ctx.Err())
	}
}
