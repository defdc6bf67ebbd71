// Package adapt implements the interfaces of the Node service and the kernel device manager, on
// top of the metadata API.
package adapt

import (
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"slices"

	"github.com/gabion-storage/gabion/csi/node"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/nbd/kernel"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// Node is node.Volumes and kernel.Metadata over the metadata API, on behalf of one consumer.
type Node struct {
	API  metapb.MetadataClient
	Name string
}

// Describe implements node.Volumes. It makes a single read, so the format state and the allocation
// state are consistent with each other.
func (n Node) Describe(ctx context.Context, id block.VolumeID) (node.Volume, error) {
	r, err := n.API.GetVolume(ctx, &metapb.GetVolumeRequest{Volume: byID(id)})
	if err != nil {
		return node.Volume{}, err
	}
	for _, a := range r.GetAttachments() {
		if a.GetNode() != n.Name || a.GetNfsClient() {
			continue
		}
		if a.GetRevoking() { // listed until the primary confirms the detach, but not usable
			return node.Volume{}, fmt.Errorf("%w: volume %s is being detached from node %s", block.ErrUnavailable, id, n.Name)
		}
		aid, err := attachmentID(a)
		v := r.GetVolume()
		return node.Volume{
			Attachment: aid, Size: v.GetSize(), ReadOnly: a.GetReadOnly(), Format: formatFrom(v.GetFormat()), Allocated: r.GetAllocatedExtents() != 0,
			Encrypted: v.GetPolicy().GetEncrypted(),
		}, err
	}
	return node.Volume{}, fmt.Errorf("%w: volume %s is not attached to node %s", block.ErrNotFound, id, n.Name)
}

// HasOtherAttachment reports whether a volume has an attachment besides own, even a revoking one.
func (n Node) HasOtherAttachment(ctx context.Context, id block.VolumeID, own block.AttachmentID) (bool, error) {
	r, err := n.API.GetVolume(ctx, &metapb.GetVolumeRequest{Volume: byID(id)})
	return slices.ContainsFunc(r.GetAttachments(), func(a *metapb.Attachment) bool { return a.GetId() != own.String() && !a.GetNfsClient() }), err
}

// formatFrom treats a state from a newer release as done, so that the volume is never formatted.
func formatFrom(f metapb.Volume_Format) node.FormatState {
	switch f {
	case metapb.Volume_FORMAT_UNSPECIFIED, metapb.Volume_NONE: // older volumes lack the field
		return node.FormatNone
	case metapb.Volume_STARTED:
		return node.FormatStarted
	}
	return node.FormatDone
}

func formatTo(f node.FormatState) metapb.Volume_Format {
	switch f {
	case node.FormatNone:
		return metapb.Volume_NONE
	case node.FormatStarted:
		return metapb.Volume_STARTED
	}
	return metapb.Volume_DONE
}

// SetFormat implements node.Volumes.
func (n Node) SetFormat(ctx context.Context, id block.VolumeID, a block.AttachmentID, f node.FormatState) error {
	_, err := n.API.SetFormat(ctx, &metapb.SetFormatRequest{Volume: byID(id), AttachmentId: a.String(), Format: formatTo(f)})
	return err
}

// Attachment implements kernel.Metadata. The service returns ErrNotFound for an attachment that is
// being revoked: it can never open another session, so its device may be removed.
func (n Node) Attachment(ctx context.Context, id block.VolumeID) (kernel.Attachment, error) {
	r, err := n.API.GetAttachment(ctx, &metapb.GetAttachmentRequest{Volume: byID(id), Node: n.Name, KnowsEncryption: true})
	if says, ok := errors.AsType[*metapb.Error](err); ok {
		return kernel.Attachment{Cluster: clusterID(says.Detail(metapb.DetailCluster))}, err
	} else if err != nil {
		return kernel.Attachment{}, err
	}
	v, a := r.GetVolume(), r.GetAttachment()
	aid, err := attachmentID(a)
	out := kernel.Attachment{
		Cluster: clusterID(r.GetClusterId()), ID: aid, Token: kernel.Token(base64.RawURLEncoding.EncodeToString(a.GetToken())), Epoch: block.CacheEpoch(v.GetCacheEpoch()),
		Size: v.GetSize(), BlockSize: int64(v.GetPolicy().GetBlockSize()), ReadOnly: a.GetReadOnly(), Full: r.GetWaitsForSpace(),
	}
	for _, e := range r.GetEndpoints() {
		out.Addresses = append(out.Addresses, e.GetNbdAddress())
	}
	return out, err
}

// clusterID returns zero for an answer without an id, such as a transport error.
func clusterID(text string) block.ClusterID {
	id, _ := block.ParseUUID(text)
	return block.ClusterID{UUID: id}
}

func byID(id block.VolumeID) *metapb.VolumeRef { return &metapb.VolumeRef{Id: id.String()} }

func attachmentID(a *metapb.Attachment) (block.AttachmentID, error) {
	id, err := block.ParseUUID(a.GetId())
	if err != nil {
		return block.AttachmentID{}, fmt.Errorf("%w: invalid response from the metadata service: attachment: %w", block.ErrCorrupt, err)
	}
	return block.AttachmentID{UUID: id}, nil
}
