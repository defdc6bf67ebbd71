package service

import (
	"context"
	"fmt"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// AssignVolume implements the API.
func (s *volumeAPI) AssignVolume(ctx context.Context, in *metapb.AssignVolumeRequest) (*metapb.Volume, error) {
	return s.store.proposeUndo(ctx, &metapb.UndoCommand{Kind: &metapb.UndoCommand_Assign{Assign: in}})
}

// RecordClaim implements the API.
func (s *volumeAPI) RecordClaim(ctx context.Context, in *metapb.RecordClaimRequest) (*metapb.Volume, error) {
	return s.store.proposeUndo(ctx, &metapb.UndoCommand{Kind: &metapb.UndoCommand_RecordClaim{RecordClaim: in}})
}

// RebindVolume implements the API.
func (s *volumeAPI) RebindVolume(ctx context.Context, in *metapb.RebindVolumeRequest) (*metapb.Volume, error) {
	return s.store.proposeUndo(ctx, &metapb.UndoCommand{Kind: &metapb.UndoCommand_Rebind{Rebind: in}})
}

// checkNewName refuses to name a volume like a claim, because commands take both.
func checkNewName(v *metadata.View, name string) error {
	if len(v.Claimants(name)) == 0 || v.VolumeByName(name) != nil {
		return nil
	}
	return fmt.Errorf("%w: %s is a claim, so no volume can have that name: restore into the claim's volume with --in-place, "+
		"or choose another name, and give the volume to the claim with `gabion volume assign`", block.ErrInvalid, text.Quote(name))
}
