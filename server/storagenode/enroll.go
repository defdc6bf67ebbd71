package storagenode

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/socket"
	"github.com/gabion-storage/gabion/raft/apiclient"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/consensus"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/security/pki"
)

// enroll registers this server's keys at the --join servers, and adopts the cluster's TLS state.
func (s *Server) enroll(ctx context.Context) error {
	request := &metapb.EnrollRequest{Identity: &metapb.Identity{Role: metapb.Identity_SERVER, Name: s.Node}}
	request.Readmit = s.Readmit && s.joining()
	if s.consensus != nil {
		request.Directory = s.consensus.Directory().String()
	} else if s.tlsLost { // the directory's id shows that this is still the same server
		directory, err := consensus.EnterEpoch(s.raftDir(), s.Node, s.cluster, s.epoch)
		if err != nil {
			return err
		}
		request.Directory = directory.String()
	}
	return s.retryJoin(ctx, func() error {
		config, err := s.addEnrollmentProof(ctx, request)
		if err != nil {
			return err
		}
		if config == nil {
			return s.checkPlain()
		}
		return s.enrollWith(ctx, config, request)
	})
}

// enrolled runs a step of joining. It enrolls first if this server has no TLS state, and again if
// the cluster has dropped its key, as after a removal or a long interruption.
func (s *Server) enrolled(ctx context.Context, step func(context.Context) error) error {
	if !s.canEnroll() || s.trust.Stored() == nil && !s.joining() {
		return step(ctx)
	}
	var refusal error
	if s.trust.Stored() != nil {
		if refusal = step(ctx); !errors.Is(refusal, block.ErrPermission) {
			return refusal
		}
	}
	if err := s.enroll(ctx); isRetired(err) {
		return err
	} else if err != nil {
		return errors.Join(refusal, err)
	}
	return step(ctx)
}

// addEnrollmentProof adds this server's proof to a request, and returns the configuration that
// authenticates the cluster. That is nil if Kubernetes says that the cluster's TLS is off.
func (s *Server) addEnrollmentProof(ctx context.Context, request *metapb.EnrollRequest) (*tls.Config, error) {
	switch {
	case s.hasJoinToken():
		token, err := s.joinToken()
		request.Proof = &metapb.EnrollRequest_JoinSecret{JoinSecret: token.Secret}
		return token.ClientTLS(), err
	case s.KubeTrust.Enabled():
		cas, token, err := s.kubeEnrollment(ctx)
		if len(cas) == 0 {
			return nil, err
		}
		request.Proof = &metapb.EnrollRequest_KubernetesToken{KubernetesToken: token}
		return pki.AnonymousTLS(cas), err
	}
	external, err := s.trust.External()
	return external.ClientTLS(), err
}

func (s *Server) enrollWith(ctx context.Context, config *tls.Config, request *metapb.EnrollRequest) error {
	keys, err := s.trust.Keys()
	if err != nil {
		return err
	}
	request.PublicKey, request.SealingKey = keys.PublicDER, keys.SealingKey()
	c, err := client.Dial(s.joinAddresses(), client.WithTLS(socket.Fixed(config)), client.InEpoch(s.epoch))
	if err != nil {
		return err
	}
	defer c.Close()
	ctx, cancel := context.WithTimeout(ctx, apiclient.CallTimeout)
	defer cancel()
	r, err := c.Enroll(ctx, request)
	if err != nil {
		return err
	}
	if r.GetSecurity().GetVersion() == 0 {
		return fmt.Errorf("%w: the cluster accepted this server, but sent no TLS state", block.ErrInvalid)
	}
	return s.trust.Adopt(r.GetSecurity())
}
