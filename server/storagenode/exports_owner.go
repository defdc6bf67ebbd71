package storagenode

import (
	"context"
	"crypto/subtle"
	"crypto/tls"
	"errors"
	"fmt"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/primary"
)

// ownerGuard lets a client with the role node open only the attachments of the node that its
// certificate names, so that a leaked token is useless to other nodes (B165). It runs where the
// client connects, because the primary sees only the relaying server's certificate. A
// certificate that has expired opens only the attachments that its node had by then.
type ownerGuard struct {
	identify func(*tls.ConnectionState) (id *metapb.Identity, expired time.Time, err error)
	// known returns a volume's attachments in this server's copy of the metadata, which may lag.
	// current asks the leader.
	known   func(block.VolumeID) []*metapb.Attachment
	current func(context.Context, block.VolumeID) ([]*metapb.Attachment, error)
}

// check leaves malformed names, unknown volumes and wrong tokens for the primary to refuse.
func (e ownerGuard) check(ctx context.Context, name string, state *tls.ConnectionState) error {
	id, expired, err := e.identify(state)
	if err != nil || id.GetRole() != metapb.Identity_NODE {
		return err
	}
	a, err := e.attachment(ctx, name)
	switch {
	case err != nil:
		return err
	case a != nil && a.GetNode() != id.GetName():
		return fmt.Errorf("%w: %s may not use the attachment of node %q: use the credentials that `gabion attach` creates for that node",
			block.ErrPermission, id.Text(), a.GetNode())
	case !expired.IsZero() && (a == nil || a.GetCreatedAt() > expired.UnixNano()):
		return fmt.Errorf("%w: the certificate of %s expired at %s, and opens only the attachments of that time: "+
			"use the credentials that `gabion attach` creates for that node", block.ErrPermission, id.Text(), expired.UTC().Format(time.RFC3339))
	}
	return nil
}

// attachment returns the attachment whose token is in an export name, or nil.
func (e ownerGuard) attachment(ctx context.Context, name string) (*metapb.Attachment, error) {
	volume, digest, ok := primary.TokenOf(name)
	if !ok {
		return nil, nil
	}
	if a := withToken(e.known(volume), digest); a != nil {
		return a, nil
	}
	list, err := e.current(ctx, volume)
	if err != nil && !errors.Is(err, block.ErrNotFound) {
		return nil, fmt.Errorf("%w: cannot look up the attachments of volume %s: %v", block.ErrUnavailable, volume, err)
	}
	return withToken(list, digest), nil
}

func withToken(list []*metapb.Attachment, digest [32]byte) *metapb.Attachment {
	for _, a := range list {
		if subtle.ConstantTimeCompare(a.GetTokenDigest(), digest[:]) == 1 {
			return a
		}
	}
	return nil
}

func (s *Server) ownerGuard() ownerGuard {
	return ownerGuard{
		identify: s.identity.trust.IdentifyNBD,
		known:    func(id block.VolumeID) []*metapb.Attachment { return s.machine.View().Attachments(id) },
		current: func(ctx context.Context, id block.VolumeID) ([]*metapb.Attachment, error) {
			v, err := s.towardsLeader().GetVolume(ctx, &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Id: id.String()}})
			return v.GetAttachments(), err
		},
	}
}
