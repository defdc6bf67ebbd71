package cli

import (
	"context"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

const (
	voteMoving = "holds no volume data, and is handing its vote over to another server. Do not stop it yet: " +
		"`gabion node drain --wait` returns when that is done"
	voteNeeded = "holds no volume data, but cannot hand over its vote, and stopping it would stop the cluster: " +
		"start or repair the other servers, or start a new one with --join"
)

// standingOf returns a node's part in the quorum. It is nil if there is nothing to report, or the
// leader is of an older release.
func standingOf(ctx context.Context, c metapb.MetadataClient, node string) (*metapb.Standing, error) {
	r, err := c.ListNodes(ctx, &metapb.ListNodesRequest{})
	return r.GetStandings()[node], err
}

// voteSummary describes a node without data whose vote the quorum needs, and is "" for any other.
// With wait it waits for the handover, and fails if there is none.
func (a *app) voteSummary(ctx context.Context, cmd *cobra.Command, node string, wait bool) (summary string, err error) {
	var vote metapb.Standing_Vote
	poll := func(ctx context.Context, c *client.Client) error {
		s, err := standingOf(ctx, c, node)
		vote = s.GetVote()
		return err
	}
	if err = a.withClient(ctx, poll); err == nil && wait && vote == metapb.Standing_MOVING {
		display := newProgress(a.err)
		err = a.withClientFor(ctx, a.waitLimit(cmd), func(ctx context.Context, c *client.Client) error {
			return display.follow(ctx, "drain", func(ctx context.Context) (bool, error) {
				display.update("handing over the vote", "draining: handing over the vote")
				err := poll(ctx, c)
				return vote != metapb.Standing_MOVING, err
			})
		})
	}
	switch {
	case err != nil:
		return "", err
	case vote == metapb.Standing_MOVING:
		return voteMoving, nil
	case vote != metapb.Standing_NEEDED:
		return "", nil
	case wait:
		return "", fmt.Errorf("%w: node %s %s", block.ErrPrecondition, node, voteNeeded)
	}
	return voteNeeded, nil
}
