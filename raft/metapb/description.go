package metapb

import (
	"fmt"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
)

// Description returns what the volume's replicas store about it, so that a quorum recovery can
// create it again. It is an encoded Volume with only the fields that rarely change, because every
// change costs each replica a sync. It is empty if the volume cannot be encoded.
func (v *Volume) Description() string {
	d := &Volume{
		Id: v.GetId(), Name: v.GetName(), Policy: v.Wanted(), CreatedAt: v.GetCreatedAt(), Rack: v.GetRack(),
		Snapshot: v.GetSnapshot(), Family: v.GetFamily(), Claim: v.GetClaim(),
	}
	if s := v.GetClaimState(); s.GetGiven() != nil || s.GetFormer() != nil {
		d.ClaimState = &ClaimState{Given: s.Given, Former: s.Former, Displaced: s.Displaced}
	}
	if s := v.GetSource(); s != nil {
		d.Source = &Source{VolumeId: s.VolumeId, VolumeName: s.VolumeName}
	}
	if l := v.GetLoad(); l.GetStandby() != nil || v.GetOverwrite().GetRunning() { // a recovery must not resume it
		d.Load = &Load{Origin: l.Content(), Finished: l.Finished}
	} else if l != nil {
		d.Load = &Load{Origin: l.Origin, Target: l.Target, Backup: l.Backup, Finished: l.Finished && !v.Filling(), Live: l.Live || v.Filling()}
	}
	if d.Revert = proto.CloneOf(v.GetRevert()); d.Revert != nil {
		d.Revert.Pending = false
	}
	b, err := proto.MarshalOptions{Deterministic: true}.Marshal(d)
	if err != nil {
		return ""
	}
	return string(b)
}

// ParseDescription is the inverse of Volume.Description. It returns ErrCorrupt unless the
// description is that of the given volume, and drops the fields that Description omits.
func ParseDescription(id block.VolumeID, description string) (*Volume, error) {
	v, options := &Volume{}, proto.UnmarshalOptions{DiscardUnknown: true}
	err := options.Unmarshal([]byte(description), v)
	if err == nil {
		err = options.Unmarshal([]byte(v.Description()), v)
	}
	if err != nil || v.Id != id.String() || v.Policy == nil {
		return nil, fmt.Errorf("%w: the layout record of volume %s has no usable description", block.ErrCorrupt, id)
	}
	return v, nil
}
