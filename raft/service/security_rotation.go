package service

import (
	"bytes"
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

const (
	// rotationGrace is how long the previous CA stays trusted after its last certificate was
	// replaced, so that handshakes and joins in flight can finish.
	rotationGrace = 10 * time.Second
	// kubernetesWait is how long a rotation waits for clients that can enroll again.
	kubernetesWait = 5 * time.Minute
	// rotationOverdue is the age at which the status reports a rotation.
	rotationOverdue = 10 * time.Minute
)

// RotateCA implements the API.
func (s *Service) RotateCA(ctx context.Context, in *metapb.RotateCARequest) (*metapb.Trust, error) {
	v, err := s.secured(ctx)
	if err != nil {
		return nil, err
	}
	trust := v.Security().GetTrust()
	current, previous := bytes.Equal(in.GetCa(), trust.GetCa()), bytes.Equal(in.GetCa(), trust.GetPreviousCa())
	command := &metapb.SecurityCommand{Ca: trust.GetCa()}
	switch {
	case len(in.GetCa()) == 0:
		return nil, fmt.Errorf("%w: the request must name the CA to replace", block.ErrInvalid)
	case v.RotatingCA() && in.GetForce() && (current || previous):
		command.Kind = &metapb.SecurityCommand_ForceRotation_{ForceRotation: &metapb.SecurityCommand_ForceRotation{}}
	case current:
		next, err := s.config.Authority.NewCA(v.Security())
		if err != nil {
			return nil, err
		}
		command.Kind = &metapb.SecurityCommand_StartRotation_{StartRotation: rotationTo(next, in.GetForce())}
	default:
		return trust, nil
	}
	state, err := s.changeSecurity(ctx, command)
	return state.GetTrust(), err
}

func rotationTo(next *metapb.Security, force bool) *metapb.SecurityCommand_StartRotation {
	start := &metapb.SecurityCommand_StartRotation{Ca: next.GetTrust().GetCa(), CrossCertificate: next.GetTrust().GetCrossCertificate(), Force: force}
	for _, c := range next.GetCredentials() {
		if !isClient(c) {
			start.Servers = append(start.Servers, &metapb.Credential{Fingerprint: c.GetFingerprint(), SealingKey: c.GetSealingKey(), SealedCaKey: c.GetSealedCaKey()})
		}
	}
	return start
}

func (s *Service) rotationAge(state *metapb.Security) time.Duration {
	return s.config.Clock().Sub(time.Unix(0, state.GetRotatedAt()))
}

// awaitedClients returns the identities of the clients that delay the end of a rotation.
func (s *Service) awaitedClients(state *metapb.Security) (names []string) {
	if state.GetRotationForced() {
		return nil
	}
	now, young := s.config.Clock().UnixNano(), s.rotationAge(state) < kubernetesWait
	for _, c := range state.GetCredentials() {
		if isClient(c) && c.GetOutdated() && c.GetExpiresAt() > now && (young || !c.GetKubernetes()) {
			names = append(names, c.GetIdentity().Text())
		}
	}
	slices.Sort(names)
	return slices.Compact(names)
}
