package storagenode

import (
	"context"
	"crypto/x509"

	"github.com/gabion-storage/gabion/raft/service"
)

func (s *Server) connectKube(context.Context) (err error) {
	if s.KubeTrust.Enabled() {
		s.kube, err = s.KubeTrust.Release.Connect(s.Kube.ConfigFile)
	}
	return err
}

func (s *Server) closeKube(context.Context) error {
	if s.kube == nil {
		return nil
	}
	return s.kube.Close()
}

// tokenReviewer returns nil without --kube-trust.
func (s *Server) tokenReviewer() service.TokenReviewer {
	if s.kube == nil {
		return nil
	}
	return s.kube
}

// kubeEnrollment waits for the ConfigMap, and returns what a new server needs to enroll. It returns
// no CAs if the cluster's TLS is off.
func (s *Server) kubeEnrollment(ctx context.Context) (cas []*x509.Certificate, token string, err error) {
	r, err := s.kube.Await(ctx, s.log)
	if err != nil || len(r.CAs) == 0 {
		return nil, "", err
	}
	token, err = s.KubeTrust.Token()
	return r.CAs, token, err
}

// publishTrust keeps the ConfigMap current. It needs the cluster's id, but no quorum.
func (s *Server) publishTrust(ctx context.Context) {
	if s.kube != nil {
		s.kube.KeepPublished(ctx, s.cluster, s.trust, s.log)
	}
}
