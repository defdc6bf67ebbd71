package storagenode

import (
	"context"
	"crypto/x509"

	"github.com/gabion-storage/gabion/raft/service"
)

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
