package service

import (
	"context"
	"errors"
	"fmt"

	"github.com/gabion-storage/gabion/internal/remedy"
	"github.com/gabion-storage/gabion/raft/internal/leader"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// remover takes disks out of the cluster, alone or with their node.
type remover struct {
	env
	mover     *leader.Mover
	reclaimer *leader.Reclaimer
}

// reclaimableRefusal is the state machine's refusal of a removal that only reclaimable volumes prevent.
type reclaimableRefusal interface {
	error
	Reclaimable() map[string]bool // their ids
}

// proposeRemoval commits a command that takes disks out of the cluster. Reclaimable data may yield
// to it, so the caller must have made all its own checks.
func (s *remover) proposeRemoval(ctx context.Context, c *metapb.Command, disks ...string) error {
	_, err := s.store.propose(ctx, c)
	if refusal, ok := errors.AsType[reclaimableRefusal](err); ok {
		plan, _ := s.mover.CurrentPlan(s.store.view())
		if err = s.reclaimer.ForRemoval(ctx, disks, refusal.Reclaimable(), plan); err == nil {
			_, err = s.store.propose(ctx, c)
		}
	}
	if refusal, ok := errors.AsType[reclaimableRefusal](err); ok {
		for vol := range s.store.view().Deleted() {
			if refusal.Reclaimable()[vol.GetId()] {
				return fmt.Errorf("%w; %s", err, remedy.Purge(vol.GetId()))
			}
		}
	}
	return err
}
