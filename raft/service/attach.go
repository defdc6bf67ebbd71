package service

import (
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// attachmentAPI gives consumers access to volumes, and takes it away.
type attachmentAPI struct{ *env }

func isNotFound(err error) bool { return errors.Is(err, block.ErrNotFound) }

// attempts bounds the retries of a call that races with other changes.
const attempts = 8

// Attach implements the API. The command carries the volume version that the call saw, so a delayed
// attach cannot undo a later change. It does not start just before the deadline, when the caller
// may already have given up.
func (s *attachmentAPI) Attach(ctx context.Context, in *metapb.AttachRequest) (*metapb.AttachResponse, error) {
	ctx, cancel := beforeDeadline(ctx, s.lifetime)
	defer cancel()
	_, vol, id, err := s.store.readVolume(ctx, in.GetVolume())
	if err != nil {
		return nil, err
	}
	if err := checkKnowsEncryption(vol, in.GetKnowsEncryption()); err != nil {
		return nil, err
	}
	a := &metapb.Attachment{
		Id: block.NewUUID().String(), VolumeId: id.String(), Node: in.GetNode(), ReadOnly: in.GetReadOnly(), Token: newToken(),
		Foreign: !in.GetReadOnly() && !in.GetRecordsFormat(),
		Alone:   in.GetAlone() && (in.GetReadOnly() || in.GetShared()), // other writers are exclusive anyway
		Device:  in.GetDevice() || in.GetRecordsFormat(),
		Shared:  in.GetShared(), SoleWriter: in.GetSoleWriter() && !in.GetReadOnly(),
	}
	r, err := s.proposeAttach(ctx, vol, func(version uint64) *metapb.Command {
		return &metapb.Command{Kind: &metapb.Command_AttachVolume{AttachVolume: &metapb.AttachVolume{Attachment: a, Version: version}}}
	})
	if a, err = value[*metapb.Attachment](r, err); err != nil {
		return nil, err
	}
	v := s.store.view()
	if vol = v.Volume(id); vol == nil {
		return nil, fmt.Errorf("%w: volume %s was deleted during the attach", block.ErrNotFound, id)
	}
	return &metapb.AttachResponse{Volume: vol, Attachment: a, Endpoints: s.leader.Selector.Endpoints(ctx, v, id, ""), ClusterId: v.Cluster().GetClusterId()}, nil
}

// proposeAttach commits the command for a volume's version, and reads that again if it has changed.
func (s *attachmentAPI) proposeAttach(ctx context.Context, vol *metapb.Volume, at func(version uint64) *metapb.Command) (r metadata.Result, err error) {
	for range attempts {
		if r, err = s.store.propose(ctx, at(vol.GetVersion())); !errors.Is(err, block.ErrStale) {
			return r, err
		}
		if _, vol, _, err = s.store.readVolumeByID(ctx, vol.GetId()); err != nil {
			return r, err
		}
	}
	return r, fmt.Errorf("%w: volume %q kept changing during the attach: try again", block.ErrUnavailable, vol.GetName())
}

// GetAttachment implements the API. An attachment that is being detached counts as absent, because
// its token is no longer valid.
func (s *attachmentAPI) GetAttachment(ctx context.Context, in *metapb.GetAttachmentRequest) (*metapb.AttachResponse, error) {
	if err := metadata.ValidateNodeName(in.GetNode()); err != nil {
		return nil, fmt.Errorf("node: %w", err)
	}
	v, err := s.store.cluster(ctx)
	if err != nil {
		return nil, err
	}
	cluster := v.Cluster().GetClusterId()
	vol, id, a, err := attachment(v, in)
	if err != nil {
		return nil, metapb.WithDetail(err, metapb.DetailCluster, cluster)
	}
	if err := checkKnowsEncryption(vol, in.GetKnowsEncryption()); err != nil {
		return nil, err
	}
	return &metapb.AttachResponse{
		Volume: vol, Attachment: a, Endpoints: s.leader.Selector.Endpoints(ctx, v, id, ""), ClusterId: cluster,
		// Other writes fail after a minute's wait, which a resend would restart.
		WaitsForSpace: vol.GetPolicy().GetOnFull() == metapb.Policy_WAIT && s.leader.Mover.WritesWait(id),
	}, nil
}

// checkKnowsEncryption keeps the token of an encrypted volume from a client that would ignore the
// encryption.
func checkKnowsEncryption(vol *metapb.Volume, knows bool) error {
	if vol.GetPolicy().GetEncrypted() && !knows {
		return fmt.Errorf("%w: volume %q is encrypted, and this client would write plaintext to it: upgrade the client or CSI plugin", block.ErrPrecondition, vol.GetName())
	}
	return nil
}

func attachment(v *metadata.View, in *metapb.GetAttachmentRequest) (*metapb.Volume, block.VolumeID, *metapb.Attachment, error) {
	vol, id, err := query.Volume(v, in.GetVolume())
	if err != nil {
		return nil, id, nil, err
	}
	a := v.Attachment(id, in.GetNode())
	switch {
	case a == nil:
		err = fmt.Errorf("%w: volume %q is not attached to node %q", block.ErrNotFound, vol.GetName(), in.GetNode())
	case a.GetRevoking():
		err = fmt.Errorf("%w: volume %q is being detached from node %q", block.ErrNotFound, vol.GetName(), in.GetNode())
	}
	return vol, id, a, err
}

// Detach implements the API: the intent is committed, then the primary's
// confirmation that the sessions are closed and drained is waited for. An
// absent volume or attachment is detached. It acts on the attachments found at
// its start, or on the one that the call names, and on no newer one.
func (s *attachmentAPI) Detach(ctx context.Context, in *metapb.DetachRequest) (*metapb.DetachResponse, error) {
	if err := metadata.ValidateNodeName(in.GetNode()); err != nil && in.GetNode() != "" {
		return nil, fmt.Errorf("node: %w", err)
	}
	v, err := s.store.cluster(ctx)
	if err != nil {
		return nil, err
	}
	id, err := resolve(v, in.GetVolume())
	if err != nil || id.IsZero() {
		return &metapb.DetachResponse{}, err
	}
	name := v.Volume(id).GetName()
	if err := s.store.awaitAttaches(ctx, id); err != nil {
		return nil, err
	}
	var list []*metapb.Attachment
	for _, a := range s.store.view().Users(id) {
		if (in.GetNode() == "" || a.GetNode() == in.GetNode()) && (in.GetAttachmentId() == "" || a.GetId() == in.GetAttachmentId()) {
			list = append(list, a)
		}
	}
	return &metapb.DetachResponse{}, s.detach(ctx, id, name, list)
}

// detach ends attachments of a volume.
func (s *attachmentAPI) detach(ctx context.Context, id block.VolumeID, name string, list []*metapb.Attachment) error {
	for _, a := range list {
		_, err := s.store.propose(ctx, &metapb.Command{Kind: &metapb.Command_DetachVolume{DetachVolume: &metapb.DetachVolume{
			VolumeId: id.String(), AttachmentId: a.GetId(),
		}}})
		if err != nil {
			return err
		}
	}
	wait, cancel := beforeDeadline(ctx, s.lifetime)
	defer cancel()
	left := func(v *metadata.View) (nodes []string) {
		other := func(a *metapb.Attachment) bool {
			return !slices.ContainsFunc(list, func(b *metapb.Attachment) bool { return b.GetId() == a.GetId() })
		}
		for _, a := range metapb.OnePerNode(slices.DeleteFunc(v.Users(id), other)) {
			nodes = append(nodes, fmt.Sprintf("%q", a.GetNode()))
		}
		return nodes
	}
	v, err := s.confirmer.awaitPrimary(wait, id, func(v *metadata.View) bool { return left(v) == nil })
	if err == nil {
		return nil
	}
	what := fmt.Sprintf("volume %q is being detached from node %s", name, strings.Join(left(v), ", "))
	if a := v.Attachments(id); v.Volume(id).GetShare() != nil && len(a) > 0 && !a[0].GetRevoking() {
		return fmt.Errorf("%w: %s, but its exporter, node %q, has not confirmed it yet: %w", block.ErrUnavailable, what, a[0].GetNode(), err)
	}
	return s.confirmer.unconfirmed(v, id, what, err)
}

// newToken draws an attachment's secret: 32 bytes.
func newToken() []byte {
	token := make([]byte, 32)
	_, _ = rand.Read(token) // never fails
	return token
}

// RegisterConsumer implements the API.
func (s *attachmentAPI) RegisterConsumer(ctx context.Context, in *metapb.Consumer) (*metapb.RegisterConsumerResponse, error) {
	c := &metapb.PutConsumer{Consumer: in}
	return &metapb.RegisterConsumerResponse{}, s.store.readAndPropose(ctx, &metapb.Command{Kind: &metapb.Command_PutConsumer{PutConsumer: c}})
}

// GetConsumer implements the API. max_volumes is filled in.
func (s *attachmentAPI) GetConsumer(ctx context.Context, in *metapb.GetConsumerRequest) (*metapb.Consumer, error) {
	if err := metadata.ValidateNodeName(in.GetName()); err != nil {
		return nil, err
	}
	v, err := s.store.cluster(ctx)
	if err != nil {
		return nil, err
	}
	c := v.Consumer(in.GetName())
	if c == nil {
		return nil, fmt.Errorf("%w: no node %q has registered to use volumes: check that its CSI node plugin runs with this name as --node", block.ErrNotFound, in.GetName())
	}
	c = proto.CloneOf(c)
	c.MaxVolumes = uint32(v.MaxVolumes(c.GetName()))
	return c, nil
}

// SetFormat implements the API. The state machine decides, at one index, that
// the attachment is current and the volume blank.
func (s *attachmentAPI) SetFormat(ctx context.Context, in *metapb.SetFormatRequest) (*metapb.Volume, error) {
	_, _, id, err := s.store.readVolume(ctx, in.GetVolume())
	if err != nil {
		return nil, err
	}
	return s.store.proposeVolume(ctx, &metapb.Command{Kind: &metapb.Command_SetFormat{SetFormat: &metapb.SetFormat{
		VolumeId: id.String(), AttachmentId: in.GetAttachmentId(), Format: in.GetFormat(),
	}}})
}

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
	s.leader.Exporters.Hear(s.store.view(), in) // first, so that a slow read does not make the node silent
	v, err := s.store.cluster(ctx)
	if err != nil {
		return nil, err
	}
	out := &metapb.ReportSharesResponse{ClusterId: v.Cluster().GetClusterId()}
	for _, r := range in.GetShares() {
		out.Shares = append(out.Shares, s.leader.Exporters.State(v, in.GetNode(), r))
	}
	return out, nil
}

// RecordOwners implements the API.
func (s *attachmentAPI) RecordOwners(ctx context.Context, in *metapb.RecordOwnersRequest) (*metapb.RecordOwnersResponse, error) {
	c := &metapb.ShareCommand{VolumeId: in.GetVolumeId(), Kind: &metapb.ShareCommand_Owners{Owners: in}}
	return &metapb.RecordOwnersResponse{}, s.store.readAndPropose(ctx, &metapb.Command{Kind: &metapb.Command_Share{Share: c}})
}
