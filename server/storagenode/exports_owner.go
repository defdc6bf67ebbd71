package storagenode

import (
	"context"
	"crypto/subtle"
	"crypto/tls"
	"errors"
	"fmt"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/nbd"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/primary"
)

// ownerGuard lets a client with the role node open only the attachments of the node that its
// certificate names, so that a leaked token is useless to other nodes (B165). It runs where the
// client connects, because the primary sees only the relaying server's certificate.
type ownerGuard struct {
	nbd.Exports
	identify func(*tls.ConnectionState) (*metapb.Identity, error)
	// known returns a volume's attachments in this server's copy of the metadata, which may lag.
	// current asks the leader.
	known   func(block.VolumeID) []*metapb.Attachment
	current func(context.Context, block.VolumeID) ([]*metapb.Attachment, error)
}

// Open implements nbd.Exports.
func (e ownerGuard) Open(ctx context.Context, name string, s block.Stream) (block.Device, error) {
	if err := e.check(ctx, name, s.TLSState()); err != nil {
		return nil, err
	}
	return e.Exports.Open(ctx, name, s)
}

// check leaves malformed names, unknown volumes and wrong tokens for the primary to refuse.
func (e ownerGuard) check(ctx context.Context, name string, state *tls.ConnectionState) error {
	id, err := e.identify(state)
	if err != nil || id.GetRole() != metapb.Identity_NODE {
		return err
	}
	volume, digest, ok := primary.TokenOf(name)
	if !ok {
		return nil
	}
	owner := nodeWithToken(e.known(volume), digest)
	if owner == "" {
		list, err := e.current(ctx, volume)
		if err != nil && !errors.Is(err, block.ErrNotFound) {
			return fmt.Errorf("%w: cannot look up the attachments of volume %s: %v", block.ErrUnavailable, volume, err)
		}
		owner = nodeWithToken(list, digest)
	}
	if owner != "" && owner != id.GetName() {
		return fmt.Errorf("%w: %s may not use the attachment of node %q: use the credentials that `gabion attach` creates for that node",
			block.ErrPermission, id.Text(), owner)
	}
	return nil
}

func nodeWithToken(list []*metapb.Attachment, digest [32]byte) string {
	for _, a := range list {
		if subtle.ConstantTimeCompare(a.GetTokenDigest(), digest[:]) == 1 {
			return a.GetNode()
		}
	}
	return ""
}

func (s *Server) guardOwners(exports nbd.Exports) nbd.Exports {
	return ownerGuard{
		Exports: exports, identify: s.identity.trust.Identify,
		known: func(id block.VolumeID) []*metapb.Attachment { return s.machine.View().Attachments(id) },
		current: func(ctx context.Context, id block.VolumeID) ([]*metapb.Attachment, error) {
			v, err := s.control.client.GetVolume(ctx, &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Id: id.String()}})
			return v.GetAttachments(), err
		},
	}
}
