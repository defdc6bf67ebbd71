package service

import (
	"context"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// This file keeps a call from being answered with facts that are about to arrive. See "Starting"
// in DESIGN.md.

const (
	// startTimeout is how long after New calls wait for the server to start. A server that takes
	// longer, perhaps for lack of a quorum, must be able to say so.
	startTimeout = 10 * time.Second
	// reportTimeout is how long a status waits for a node's first heartbeat; they come every 2 s.
	reportTimeout = 3 * time.Second
	reportPoll    = 10 * time.Millisecond
)

// halfOf limits a wait to half of the caller's remaining time, so that the caller gets an answer.
func halfOf(ctx context.Context, timeout time.Duration) (context.Context, context.CancelFunc) {
	if deadline, limited := ctx.Deadline(); limited {
		timeout = min(timeout, time.Until(deadline)/2)
	}
	return context.WithTimeout(ctx, timeout)
}

// awaitStart delays the calls whose answer depends on this server's disks until it has registered
// them. The server's own start needs none of these calls.
func (s *Service) awaitStart(ctx context.Context, method string) {
	switch method {
	case metapb.Metadata_GetStatus_FullMethodName, metapb.Metadata_CreateVolume_FullMethodName, metapb.Metadata_GetCapacity_FullMethodName:
	default:
		return
	}
	if s.config.Started == nil {
		return
	}
	ctx, cancel := halfOf(ctx, startTimeout-time.Since(s.created))
	defer cancel()
	select {
	case <-s.config.Started:
	case <-ctx.Done():
	case <-s.life.Done():
	}
}

// awaitReports waits for the first heartbeat of every node that counts as up. Until then a new
// leader knows none of the problems that servers report, and a joining server has no disks.
func (s *Service) awaitReports(ctx context.Context) {
	if s.config.Started == nil {
		return
	}
	ctx, cancel := halfOf(ctx, reportTimeout)
	defer cancel()
	poll := time.NewTicker(reportPoll)
	defer poll.Stop()
	for s.expectsReport(s.machine.View()) {
		select {
		case <-poll.C:
		case <-ctx.Done():
			return
		case <-s.life.Done():
			return
		}
	}
}

func (s *Service) expectsReport(v *metadata.View) bool {
	return slices.ContainsFunc(v.Nodes(), func(n *metapb.Node) bool {
		reported, recently := s.nodes.reported(n.GetName())
		restarted := s.serving.health(n).process != n.GetProcess()
		return (!reported || restarted) && recently && s.shownUp(v, n.GetName())
	})
}

// reported reports whether a node has sent a heartbeat in this term, and whether its last sign of
// life, or the start of the term, is so recent that one may be on its way.
func (n *nodes) reported(node string) (reported, recently bool) {
	n.mu.Lock()
	defer n.mu.Unlock()
	_, reported = n.wrong[node]
	return reported, n.clock().Sub(n.lives[node].seen) < reportTimeout
}
