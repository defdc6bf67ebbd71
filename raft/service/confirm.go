package service

import (
	"context"
	"fmt"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// confirmer waits for a volume's primary to confirm an intent that is committed.
type confirmer struct{ *env }

// confirmTimeout is how long the leader waits for a confirmation before it probes the primary.
const confirmTimeout = time.Second

// awaitPrimary waits until the volume's primary has made ok true. If the primary is unreachable,
// another node gets the grant and does the work. That is safe because, once the new primary has
// sealed the replicas, no request to the old one can reach a disk.
func (s *confirmer) awaitPrimary(ctx context.Context, id block.VolumeID, ok func(*metadata.View) bool) (*metadata.View, error) {
	for {
		attempt, cancel := context.WithTimeout(ctx, confirmTimeout)
		v, err := s.store.machine.until(attempt, ok)
		cancel()
		if err == nil || ctx.Err() != nil || !s.store.leads() { // the caller asks the next leader
			return v, err
		}
		s.leader.Selector.ReplaceUnreachable(ctx, v, id)
	}
}

// unconfirmed explains why the wait for a primary's confirmation ended with err. The intent stands.
// If no other node can take over from a primary that is down, the error has DetailStranded.
func (s *confirmer) unconfirmed(v *metadata.View, id block.VolumeID, what string, err error) error {
	if s.lifetime.Err() != nil {
		return fmt.Errorf("%w: %s, but this metadata server is stopping; try again: %w", block.ErrUnavailable, what, err)
	}
	if !s.store.leads() { // it gets no heartbeats, so it would take every node for down
		return fmt.Errorf("%w: %s, but the metadata service lost its leader; check that a majority of the voters run, and try again: %w",
			block.ErrUnavailable, what, err)
	}
	node := v.Grant(id).GetNode()
	err = fmt.Errorf("%w: %s, but node %q has not confirmed it yet: %s: %w", block.ErrUnavailable, what, node, s.observer.observe(v).Delay(id), err)
	if s.nodes.Up(node) {
		return err
	}
	if _, none := s.leader.Selector.Successor(v, id, "", s.nodes.Up); none != nil {
		return metapb.WithDetail(err, metapb.DetailStranded, node)
	}
	return err
}

// awaitSize waits until a volume has grown, replacing its primary if it is unreachable.
func (s *confirmer) awaitSize(ctx context.Context, vol *metapb.Volume, size int64) (*metapb.Volume, error) {
	id := query.ID(vol.GetId())
	wait, cancel := beforeDeadline(ctx, s.lifetime)
	defer cancel()
	v, err := s.awaitPrimary(wait, id, func(v *metadata.View) bool { return v.Volume(id) == nil || v.Volume(id).GetSize() >= size })
	if err != nil {
		return nil, s.unconfirmed(v, id, fmt.Sprintf("volume %q is being resized to %d bytes", vol.GetName(), size), err)
	}
	vol, _, err = query.VolumeByID(v, id.String())
	return vol, err
}
