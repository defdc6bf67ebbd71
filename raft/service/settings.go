package service

import (
	"context"
	"fmt"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/units"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// maxMaintenance limits one maintenance period.
const maxMaintenance = 7 * units.Day

// SetMaintenance implements the API.
func (s *Service) SetMaintenance(ctx context.Context, in *metapb.SetMaintenanceRequest) (*metapb.SetMaintenanceResponse, error) {
	c, period := &metapb.SetMaintenance{Node: in.GetNode()}, time.Duration(in.GetDuration())
	if period < 0 || period > maxMaintenance {
		return nil, fmt.Errorf("%w: a maintenance lasts up to %s, not %s: start it again to extend it",
			block.ErrInvalid, units.FormatDuration(maxMaintenance), units.FormatDuration(period))
	}
	v, err := s.cluster(ctx)
	if err != nil {
		return nil, err
	}
	was := v.Settings().GetMaintenanceUntil()
	if c.Node != "" {
		was = v.Node(c.Node).GetMaintenanceUntil()
	}
	if period > 0 {
		c.Until = s.config.Clock().Add(period).UnixNano()
	}
	if _, err := s.propose(ctx, &metapb.Command{Kind: &metapb.Command_SetMaintenance{SetMaintenance: c}}); err != nil {
		return nil, err
	}
	return &metapb.SetMaintenanceResponse{Until: c.Until, Absent: period == 0 && was == 0}, nil
}

// updateDefaultReplicas stores the --default-replicas of a heartbeat, if all servers are up and
// none has another value.
func (s *Service) updateDefaultReplicas(ctx context.Context, v *metadata.View, replicas uint32) error {
	if replicas == 0 || replicas == v.Cluster().GetDefaultReplicas() || s.nodes.AgreedReplicas(v) != replicas {
		return nil
	}
	c := &metapb.SetDefaultReplicas{Replicas: replicas}
	_, err := s.propose(ctx, &metapb.Command{Kind: &metapb.Command_SetDefaultReplicas{SetDefaultReplicas: c}})
	return err
}

// requestedPolicy applies the defaults to a request. For an existing volume, a former default
// counts too, so that a repeated call succeeds after the default has changed.
func requestedPolicy(v *metadata.View, in *metapb.CreateVolumeRequest) *metapb.Policy {
	defaults := v.Cluster()
	if had := v.VolumeByName(in.GetName()).Wanted().GetReplicas(); slices.Contains(v.Settings().GetFormerDefaultReplicas(), had) {
		defaults = proto.CloneOf(defaults)
		defaults.DefaultReplicas = had
	}
	return in.GetPolicy().WithDefaults(defaults)
}
