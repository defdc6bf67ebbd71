package service

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

const (
	slowAfter   = 5 * time.Second // the making of a volume takes longer than it should
	unaskedKept = time.Hour       // a volume that is being made, after somebody asked for it last
)

// CutVolume implements the API: the intent is committed, then the source's primary is waited for. Who asks again, by name, waits for the same one.
func (s *Service) CutVolume(ctx context.Context, in *metapb.CutVolumeRequest) (*metapb.Volume, error) {
	v, err := s.cluster(ctx)
	if err != nil {
		return nil, err
	}
	c, err := cutOf(v, in)
	if err != nil {
		return nil, fmt.Errorf("volume %q: %w", in.GetVolume().GetName(), err)
	}
	if err := s.config.Faults.Hit("metadata.create", in.GetVolume().GetName()); err != nil {
		return nil, err
	}
	r, err := s.propose(ctx, &metapb.Command{Kind: &metapb.Command_CreateVolume{CreateVolume: c}})
	if err != nil {
		return nil, err
	}
	vol, err := value[*metapb.Volume](r)
	if err != nil || !vol.GetSource().GetPending() {
		return vol, err
	}
	s.asked.add(vol.GetId())
	return s.made(ctx, vol)
}

// cutOf is the command for a volume with a source, with all that the request leaves open.
func cutOf(v *metadata.View, in *metapb.CutVolumeRequest) (*metapb.CreateVolume, error) {
	if in.GetSource() == nil {
		return nil, fmt.Errorf("%w: the request names no source volume", block.ErrInvalid)
	}
	if in.GetSnapshot() && (in.GetVolume().GetSize() != 0 || in.GetVolume().GetPolicy() != nil) {
		return nil, fmt.Errorf("%w: a snapshot inherits the size and policy of its source: omit both", block.ErrInvalid)
	}
	like, id, err := sourceOf(v, in)
	if err != nil {
		return nil, err
	}
	policy, rack := proto.CloneOf(like.GetPolicy()), like.GetRack()
	if in.GetVolume().GetPolicy() != nil {
		proto.Merge(policy, in.GetVolume().GetPolicy())
	}
	wish, err := racksOf(in.GetVolume().GetRacks())
	if err != nil {
		return nil, err
	}
	if policy.GetAccess() == metapb.Policy_SAME_RACK && len(wish) > 0 && !slices.Contains(wish, rack) {
		return nil, fmt.Errorf("%w: the clone cannot be used in rack %s, because all replicas of volume %q are in rack %q: request that rack", block.ErrNoSpace, rackNames(wish, " or "), like.GetName(), rack)
	}
	return &metapb.CreateVolume{
		Id: block.NewUUID().String(), Name: in.GetVolume().GetName(), Size: in.GetVolume().GetSize(), Policy: policy, Rack: rack, Source: id, Snapshot: in.GetSnapshot(),
	}, nil
}

// sourceOf finds the source, and a volume with its policy: the source itself, or, when that
// was deleted since, what was made of it under the name that is asked for.
func sourceOf(v *metadata.View, in *metapb.CutVolumeRequest) (like *metapb.Volume, id string, err error) {
	like, _, err = find(v, in.GetSource())
	if !isNotFound(err) {
		return like, like.GetId(), err
	}
	old := v.VolumeByName(in.GetVolume().GetName())
	if from := old.GetSource(); from != nil && (from.GetVolumeId() == in.GetSource().GetId() || from.GetVolumeName() == in.GetSource().GetName()) {
		return old, from.GetVolumeId(), nil
	}
	return nil, "", err
}

// made waits until a volume can be used. If the source's primary is not there another node does it.
// It gives up at once when the source gets data on a healthy disk that cannot make the new volume.
func (s *Service) made(ctx context.Context, vol *metapb.Volume) (*metapb.Volume, error) {
	id, err := metapb.ParseVolumeID("volume id", vol.GetId())
	if err != nil {
		return nil, err
	}
	source, err := metapb.ParseVolumeID("source", vol.GetSource().GetVolumeId())
	if err != nil {
		return nil, err
	}
	refusal := func(v *metadata.View) error {
		return cmp.Or(v.MayCut(source), checkSourceDisks(v, source, vol.GetSize()))
	}
	wait, cancel := s.pending(ctx)
	defer cancel()
	v, err := s.confirmed(wait, source, func(v *metadata.View) bool {
		from := v.Volume(id).GetSource()
		return !from.GetPending() || from.GetTakenAt() == 0 && refusal(v) != nil && !hasFailedReplica(v, source)
	})
	s.asked.add(vol.GetId())
	if v.Volume(id).GetSource().GetPending() {
		if why := refusal(v); why != nil { // who is refused asks no more, and deletes nothing
			_, err = s.propose(ctx, &metapb.Command{Kind: &metapb.Command_DeleteVolume{DeleteVolume: &metapb.DeleteVolume{Id: vol.GetId(), Version: v.Volume(id).GetVersion()}}})
			if err != nil {
				return nil, fmt.Errorf("%w: volume %q is not ready yet: %v", block.ErrUnavailable, vol.GetName(), why)
			}
			return nil, fmt.Errorf("volume %q: %w", vol.GetName(), why)
		}
		return nil, s.unconfirmed(v, source, fmt.Sprintf("volume %q is being created from volume %q", vol.GetName(), vol.GetSource().GetVolumeName()), err)
	}
	if now := v.Volume(id); now != nil {
		return now, nil
	}
	return nil, fmt.Errorf("%w: volume %q was deleted before it was ready: try again", block.ErrUnavailable, vol.GetName())
}

// hasFailedReplica reports whether an in-sync replica of a volume is on a disk that has failed.
func hasFailedReplica(v *metadata.View, id block.VolumeID) bool {
	return slices.ContainsFunc(v.Copies(id), func(m *metapb.Member) bool {
		return m.GetState() == metapb.Member_IN && diskOf(v, m.GetDiskId()).GetState() == metapb.Disk_FAILED
	})
}

// slowCuts are the volumes that are being made for long.
func (s *Service) slowCuts(v *metadata.View) (list []*metapb.Condition) {
	more := 0
	for vol := range v.Pending() {
		slow := s.slowCut(v, vol)
		if len(list) >= degradedNamed {
			more, slow = more+len(slow), nil
		}
		list = append(list, slow...)
	}
	if more > 0 {
		list = append(list, condition(metapb.Condition_WARNING, "cluster",
			fmt.Sprintf("%s also taking a long time to create.", moreVolumes(more)), "Check the listed volumes first: the cause is usually the same."))
	}
	return list
}

// slowCut says why a volume cannot be used yet, if that lasts.
func (s *Service) slowCut(v *metadata.View, vol *metapb.Volume) []*metapb.Condition {
	age := s.config.Clock().Sub(time.Unix(0, vol.GetCreatedAt()))
	source, err := metapb.ParseVolumeID("source", vol.GetSource().GetVolumeId())
	if age < slowAfter || err != nil {
		return nil
	}
	node, name := v.Grant(source).GetNode(), vol.GetSource().GetVolumeName()
	remedy := fmt.Sprintf("If this persists, check `gabion events` and the log of node %s, the source's primary.", node)
	if why := v.MayCut(source); why != nil {
		remedy = strings.TrimPrefix(why.Error(), block.ErrPrecondition.Error()+": ") + "."
	} else if !s.nodes.up(node) {
		remedy = fmt.Sprintf("Node %s, the source's primary, is down. Repeat the create request so that another node takes over, if one can.", node)
	}
	return []*metapb.Condition{condition(metapb.Condition_WARNING, "volume "+vol.GetName(),
		fmt.Sprintf("The volume is not ready: it is still being created from volume %s after %s.", name, age.Round(time.Second)), remedy)}
}

// asked are the volumes that somebody asked for since the caretaker looked last.
type asked struct {
	mu  sync.Mutex
	ids map[string]bool
}

func (a *asked) add(id string) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.ids == nil {
		a.ids = map[string]bool{}
	}
	a.ids[id] = true
}

func (a *asked) take() map[string]bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	ids := a.ids
	a.ids = nil
	return ids
}

// forsake deletes volumes that are being made and that nobody asks for any more: who did got
// no answer, so nobody would know of them (B152). One that is old when it is first seen may come from a backup of
// before it was made and used: that is for an operator to delete.
func (c *caretaker) forsake(ctx context.Context, v *metadata.View, passed time.Duration) {
	asked, unasked := c.asked.take(), map[string]time.Duration{}
	for vol := range v.Pending() {
		id := vol.GetId()
		switch before, known := c.unasked[id]; {
		case known && !asked[id]:
			unasked[id] = before + passed
		case known || c.config.Clock().Sub(time.Unix(0, vol.GetCreatedAt())) < unaskedKept:
			unasked[id] = 0
		default:
			continue
		}
		if unasked[id] < unaskedKept {
			continue
		}
		c.log.Warn("deleting an unfinished snapshot or clone that is no longer requested", "volume_id", id, "limit", unaskedKept)
		_, err := c.propose(ctx, &metapb.Command{Kind: &metapb.Command_DeleteVolume{DeleteVolume: &metapb.DeleteVolume{Id: id, Version: vol.GetVersion()}}})
		if err != nil { // it may have been finished in this moment
			c.log.Warn("cannot delete an abandoned snapshot or clone; will check it again", "volume_id", id, "err", err)
		}
	}
	c.unasked = unasked
}
