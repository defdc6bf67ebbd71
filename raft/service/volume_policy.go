package service

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

// SetVolumePolicy implements the API. It commits the wanted policy; the planner and the volume's
// primary then put it in effect.
func (s *Service) SetVolumePolicy(ctx context.Context, in *metapb.SetVolumePolicyRequest) (*metapb.Volume, error) {
	v, err := s.cluster(ctx)
	if err != nil {
		return nil, err
	}
	vol, _, err := find(v, in.GetVolume())
	if err != nil {
		return nil, err
	}
	if err := s.checkSchedules(in.GetChanges()); err != nil {
		return nil, err
	}
	c := &metapb.SetPolicy{VolumeId: vol.GetId(), Changes: withSafeDurability(vol.Wanted(), in.GetChanges()), AnyDiskType: in.GetAnyDiskType()}
	r, err := s.propose(ctx, &metapb.Command{Kind: &metapb.Command_SetPolicy{SetPolicy: c}})
	if err != nil {
		return nil, err
	}
	return value[*metapb.Volume](r)
}

// withSafeDurability adds write-through to changes that reduce a policy to one replica and name no
// durability. A new volume has the same default: no other replica holds its unflushed writes.
func withSafeDurability(old, changes *metapb.Policy) *metapb.Policy {
	if old.GetReplicas() > 1 && changes.GetReplicas() == 1 {
		changes = proto.CloneOf(changes)
		changes.Durability = cmp.Or(changes.Durability, metapb.Policy_WRITE_THROUGH)
	}
	return changes
}

// setClonePolicy gives the command for a snapshot or clone its policy and rack. like is the volume
// to inherit from.
func (s *Service) setClonePolicy(v *metadata.View, c *metapb.CreateVolume, in *metapb.CutVolumeRequest, like *metapb.Volume) error {
	requested, err := racksOf(in.GetVolume().GetRacks())
	if err = cmp.Or(err, s.checkSchedules(in.GetVolume().GetPolicy())); err != nil {
		return err
	}
	// Below LevelPlanner no data moves after the cloning, so the state machine refuses a placement
	// other than the source's.
	c.Converge = !c.Snapshot && v.Level() >= metadata.LevelPlanner
	asNew := c.Converge && in.GetAsNew() && like.GetName() != c.Name
	c.Policy, c.Rack = proto.CloneOf(like.Wanted()), like.GetRack()
	if like.GetName() != c.Name { // schedules cost space and traffic, so a clone has only those that it requests
		c.Policy.ClearSchedules()
	}
	if asNew {
		c.Policy, c.Rack = &metapb.Policy{BlockSize: c.Policy.GetBlockSize(), FsType: c.Policy.GetFsType()}, ""
	}
	if in.GetAnyDiskType() {
		c.Policy.DiskType = ""
	}
	proto.Merge(c.Policy, withSafeDurability(c.Policy, in.GetVolume().GetPolicy()))
	c.Policy = c.Policy.WithDefaults(v.Cluster())

	oneRack := c.Policy.GetAccess() == metapb.Policy_SAME_RACK
	elsewhere := len(requested) > 0 && !slices.Contains(requested, c.Rack)
	switch {
	case c.Converge && (elsewhere || oneRack && (asNew || like.GetPolicy().GetAccess() != metapb.Policy_SAME_RACK)):
		c.Rack, err = s.rackForClone(v, c, like, requested)
		return err
	case oneRack && elsewhere:
		return fmt.Errorf("%w: the clone cannot be used in rack %s, because all replicas of volume %q are in rack %q: request that rack",
			block.ErrNoSpace, rackNames(requested, " or "), like.GetName(), c.Rack)
	}
	return nil
}

// rackForClone chooses a clone's rack like that of a new volume. If any rack will do, it prefers
// the source's, where less data must be copied.
func (s *Service) rackForClone(v *metadata.View, c *metapb.CreateVolume, source *metapb.Volume, requested []string) (string, error) {
	c = proto.CloneOf(c)
	c.Size = cmp.Or(c.Size, source.GetWantedSize())
	if len(requested) == 0 && source.GetRack() != "" && v.VolumeByName(c.Name) == nil {
		if rack, err := s.rackFor(v, c, []string{source.GetRack()}); err == nil {
			return rack, nil
		}
	}
	return s.rackFor(v, c, requested)
}
