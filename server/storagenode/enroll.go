package storagenode

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/socket"
	"github.com/gabion-storage/gabion/raft/apiclient"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/consensus"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/security/pki"
	"github.com/gabion-storage/gabion/raft/service"
)

// enroll registers this server's keys at the --join servers, and adopts the cluster's TLS state.
func (i *identity) enroll(ctx context.Context) error {
	request := &metapb.EnrollRequest{Identity: &metapb.Identity{Role: metapb.Identity_SERVER, Name: i.Node}}
	request.Readmit = i.Readmit && i.joining()
	if !i.directory.IsZero() {
		request.Directory = i.directory.String()
	} else if i.tlsLost { // the directory's id shows that this is still the same server
		directory, err := consensus.EnterEpoch(i.raftDir(), i.Node, i.cluster, i.epoch)
		if err != nil {
			return err
		}
		request.Directory = directory.String()
	}
	return i.retryJoin(ctx, func() error {
		config, err := i.addEnrollmentProof(ctx, request)
		if err != nil {
			return err
		}
		if config == nil {
			return i.checkPlain()
		}
		return i.enrollWith(ctx, config, request)
	})
}

// enrolled runs a step of joining. It enrolls first if this server has no TLS state, and again if
// the cluster has dropped its key, as after a removal or a long interruption.
func (i *identity) enrolled(ctx context.Context, step func(context.Context) error) error {
	if !i.canEnroll() || i.trust.Stored() == nil && !i.joining() {
		return step(ctx)
	}
	var refusal error
	if i.trust.Stored() != nil {
		if refusal = step(ctx); !errors.Is(refusal, block.ErrPermission) {
			return refusal
		}
	}
	if err := i.enroll(ctx); isRetired(err) {
		return err
	} else if err != nil {
		return errors.Join(refusal, err)
	}
	return step(ctx)
}

// addEnrollmentProof adds this server's proof to a request, and returns the configuration that
// authenticates the cluster. That is nil if Kubernetes says that the cluster's TLS is off.
func (i *identity) addEnrollmentProof(ctx context.Context, request *metapb.EnrollRequest) (*tls.Config, error) {
	switch {
	case i.hasJoinToken():
		token, err := i.joinToken()
		request.Proof = &metapb.EnrollRequest_JoinSecret{JoinSecret: token.Secret}
		return token.ClientTLS(), err
	case i.KubeTrust.Enabled():
		cas, token, err := i.kubeEnrollment(ctx)
		if len(cas) == 0 {
			return nil, err
		}
		request.Proof = &metapb.EnrollRequest_KubernetesToken{KubernetesToken: token}
		return pki.AnonymousTLS(cas), err
	}
	external, err := i.trust.External()
	return external.ClientTLS(), err
}

func (i *identity) enrollWith(ctx context.Context, config *tls.Config, request *metapb.EnrollRequest) error {
	keys, err := i.trust.Keys()
	if err != nil {
		return err
	}
	request.PublicKey, request.SealingKey = keys.PublicDER, keys.SealingKey()
	c, err := client.Dial(i.joinAddresses(), client.WithTLS(socket.Fixed(config)), client.InEpoch(i.epoch))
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
	return i.trust.Adopt(r.GetSecurity())
}

func (i *identity) connectKube(context.Context) (err error) {
	if i.KubeTrust.Enabled() {
		i.kube, err = i.KubeTrust.Release.Connect(i.Kube.ConfigFile)
	}
	return err
}

func (i *identity) closeKube(context.Context) error {
	if i.kube == nil {
		return nil
	}
	return i.kube.Close()
}

// tokenReviewer returns nil without --kube-trust.
func (i *identity) tokenReviewer() service.TokenReviewer {
	if i.kube == nil {
		return nil
	}
	return i.kube
}

// kubeEnrollment waits for the ConfigMap, and returns what a new server needs to enroll. It returns
// no CAs if the cluster's TLS is off.
func (i *identity) kubeEnrollment(ctx context.Context) (cas []*x509.Certificate, token string, err error) {
	r, err := i.kube.Await(ctx, i.log)
	if err != nil || len(r.CAs) == 0 {
		return nil, "", err
	}
	token, err = i.KubeTrust.Token()
	return r.CAs, token, err
}

// publishTrust keeps the ConfigMap current. It needs the cluster's id, but no quorum.
func (i *identity) publishTrust(ctx context.Context) {
	if i.kube != nil {
		i.kube.KeepPublished(ctx, i.cluster, i.trust, i.log)
	}
}
