package control_test

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"strings"
	"testing"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/socket"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/test/kube/lab"
)

// A pod's token gives it the identity of its ServiceAccount and node, and no other.
func TestEnrollment(t *testing.T) {
	t.Parallel()
	release, api := there.Release(lab.Namespace), dialAnonymously(t)
	for name, x := range map[string]struct{ account, audience, identity, refusal string }{
		"its own node":           {"gabion-node", lab.Audience, "node:n1", ""},
		"another node":           {"gabion-node", lab.Audience, "node:n2", `runs on node "n1"`},
		"the API's audience":     {"gabion-node", "https://kubernetes.default.svc", "node:n1", "audience csi.gabion.dev"},
		"another ServiceAccount": {"default", lab.Audience, "node:n1", "belongs to system:serviceaccount:gabion:default"},
		"another role":           {"gabion-node", lab.Audience, "controller:n1", "needs system:serviceaccount:gabion:gabion-controller"},
	} {
		t.Run(name, func(t *testing.T) {
			pod, err := release.Pod(t.Context(), x.account, "n1")
			testkit.Check(t, err)
			defer there.Client.CoreV1().Pods(lab.Namespace).Delete(t.Context(), pod.Name, metav1.DeleteOptions{})
			token, err := release.Token(t.Context(), pod, x.audience)
			testkit.Check(t, err)
			id, err := metapb.ParseIdentity(x.identity)
			testkit.Check(t, err)
			_, err = api.Enroll(t.Context(), &metapb.EnrollRequest{
				Identity: id, PublicKey: publicKey(t), Proof: &metapb.EnrollRequest_KubernetesToken{KubernetesToken: token},
			})
			if x.refusal == "" {
				testkit.Check(t, err)
			} else if !errors.Is(err, block.ErrPermission) || !strings.Contains(err.Error(), x.refusal) || strings.Contains(err.Error(), token) {
				t.Errorf("got %v, want a refusal with %q", err, x.refusal)
			}
			for _, server := range there.Servers {
				if strings.Contains(server.Log(), token) {
					t.Errorf("%s logged the token", server.Node)
				}
			}
		})
	}
	if _, err := api.ListVolumes(t.Context(), &metapb.ListVolumesRequest{}); !errors.Is(err, block.ErrPermission) {
		t.Errorf("a pod that has not enrolled lists volumes: %v", err)
	}
}

// dialAnonymously returns a client that knows only the published CA.
func dialAnonymously(t *testing.T) *client.Client {
	trust, err := there.Client.CoreV1().ConfigMaps(lab.Namespace).Get(t.Context(), "gabion-trust", metav1.GetOptions{})
	testkit.Check(t, err)
	config := &tls.Config{ServerName: "cluster.gabion.internal", RootCAs: x509.NewCertPool()}
	config.RootCAs.AppendCertsFromPEM([]byte(trust.Data["ca.crt"]))
	api, err := client.Dial(strings.Split(there.Addresses(), ","), client.WithTLS(socket.Fixed(config)))
	testkit.Check(t, err)
	t.Cleanup(func() { api.Close() })
	return api
}

func publicKey(t *testing.T) []byte {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	testkit.Check(t, err)
	der, err := x509.MarshalPKIXPublicKey(key.Public())
	testkit.Check(t, err)
	return der
}
