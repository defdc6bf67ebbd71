package service

import (
	"context"
	"crypto/ed25519"
	"fmt"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// The limits of a ReportShares call.
const (
	maxShareReports = 1024
	maxShareAddress = 300 // bytes
)

// ShareVolume implements the API. Like Attach, it cannot undo a later change.
func (s *attachmentAPI) ShareVolume(ctx context.Context, in *metapb.ShareVolumeRequest) (*metapb.ShareClient, error) {
	ctx, cancel := beforeDeadline(ctx, s.lifetime)
	defer cancel()
	_, vol, _, err := s.store.readVolumeByID(ctx, in.GetVolumeId())
	if err != nil {
		return nil, err
	}
	add := &metapb.ShareCommand_Add{Add: &metapb.ShareClient{Id: block.NewUUID().String(), Node: in.GetNode(), ReadOnly: in.GetReadOnly()}}
	r, err := s.proposeAttach(ctx, vol, func(version uint64) *metapb.Command {
		return &metapb.Command{Kind: &metapb.Command_Share{Share: &metapb.ShareCommand{VolumeId: vol.GetId(), Version: version, Kind: add}}}
	})
	return value[*metapb.ShareClient](r, err)
}

// ReportShares implements the API.
func (s *attachmentAPI) ReportShares(ctx context.Context, in *metapb.ReportSharesRequest) (*metapb.ReportSharesResponse, error) {
	if err := metadata.ValidateNodeName(in.GetNode()); err != nil {
		return nil, fmt.Errorf("node: %w", err)
	}
	if n := len(in.GetAddress()); n == 0 || n > maxShareAddress || len(in.GetKey()) != ed25519.PublicKeySize || len(in.GetShares()) > maxShareReports {
		return nil, fmt.Errorf("%w: a report needs an address of at most %d bytes, an Ed25519 key, and at most %d volumes", block.ErrInvalid, maxShareAddress, maxShareReports)
	}
	seen := map[block.VolumeID]bool{}
	for _, r := range in.GetShares() {
		id := query.ID(r.GetVolumeId())
		if seen[id] {
			return nil, fmt.Errorf("%w: volume %s is reported twice", block.ErrInvalid, id)
		}
		seen[id] = true
	}
	s.exporters.Hear(s.store.view(), in) // first, so that a slow read does not make the node silent
	v, err := s.store.cluster(ctx)
	if err != nil {
		return nil, err
	}
	out := &metapb.ReportSharesResponse{ClusterId: v.Cluster().GetClusterId()}
	for _, r := range in.GetShares() {
		out.Shares = append(out.Shares, s.exporters.State(v, in.GetNode(), r))
	}
	return out, nil
}

// RecordOwners implements the API.
func (s *attachmentAPI) RecordOwners(ctx context.Context, in *metapb.RecordOwnersRequest) (*metapb.RecordOwnersResponse, error) {
	c := &metapb.ShareCommand{VolumeId: in.GetVolumeId(), Kind: &metapb.ShareCommand_Owners{Owners: in}}
	return &metapb.RecordOwnersResponse{}, s.store.readAndPropose(ctx, &metapb.Command{Kind: &metapb.Command_Share{Share: c}})
}
