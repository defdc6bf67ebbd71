package service

import (
	"context"
	"fmt"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/units"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// maxMaintenance limits one maintenance period.
const maxMaintenance = 7 * units.Day

// SetMaintenance implements the API.
func (s *nodeAPI) SetMaintenance(ctx context.Context, in *metapb.SetMaintenanceRequest) (*metapb.SetMaintenanceResponse, error) {
	c, period := &metapb.SetMaintenance{Node: in.GetNode()}, time.Duration(in.GetDuration())
	if period < 0 || period > maxMaintenance {
		return nil, fmt.Errorf("%w: a maintenance lasts up to %s, not %s: start it again to extend it",
			block.ErrInvalid, units.FormatDuration(maxMaintenance), units.FormatDuration(period))
	}
	v, err := s.store.cluster(ctx)
	if err != nil {
		return nil, err
	}
	was := v.Settings().GetMaintenanceUntil()
	if c.Node != "" {
		was = v.Node(c.Node).GetMaintenanceUntil()
	}
	if period > 0 {
		c.Until = s.clock().Add(period).UnixNano()
	}
	if _, err := s.store.propose(ctx, &metapb.Command{Kind: &metapb.Command_SetMaintenance{SetMaintenance: c}}); err != nil {
		return nil, err
	}
	return &metapb.SetMaintenanceResponse{Until: c.Until, Absent: period == 0 && was == 0}, nil
}

// updateDefaultReplicas stores the --default-replicas of a heartbeat, if all servers are up and
// none has another value.
func (s *nodeAPI) updateDefaultReplicas(ctx context.Context, v *metadata.View, replicas uint32) error {
	if replicas == 0 || replicas == v.Cluster().GetDefaultReplicas() || s.nodes.AgreedReplicas(v) != replicas {
		return nil
	}
	c := &metapb.SetDefaultReplicas{Replicas: replicas}
	_, err := s.store.propose(ctx, &metapb.Command{Kind: &metapb.Command_SetDefaultReplicas{SetDefaultReplicas: c}})
	return err
}

// updateOvercommit stores the leader's ratio, because the state machine enforces it.
func (s *nodeAPI) updateOvercommit(ctx context.Context, ratio uint32) error {
	v := s.store.view()
	if v.Cluster() == nil || v.Cluster().GetOvercommit() == ratio {
		return nil
	}
	_, err := s.store.propose(ctx, &metapb.Command{Kind: &metapb.Command_SetOvercommit{SetOvercommit: &metapb.SetOvercommit{Ratio: ratio}}})
	if err == nil {
		s.log.Info("changed the overcommit ratio to this server's --overcommit-limit", "from", v.Cluster().GetOvercommit(), "to", ratio)
	}
	return err
}
