package kubetrust

import (
	"context"
	"crypto/tls"
	"log/slog"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	grpccredentials "google.golang.org/grpc/credentials"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/security/credentials"
	"github.com/gabion-storage/gabion/raft/security/pki"
)

// issuer is a metadata server that enrolls every caller, unless it refuses all.
type issuer struct {
	metapb.UnimplementedMetadataServer
	ca                                   *pki.CA
	refuse, knowsKey, backdate, plainNBD atomic.Bool
	requests                             atomic.Int32 // to enroll
}

func (i *issuer) trust() *metapb.Trust {
	return &metapb.Trust{Ca: i.ca.Certificate.Raw, PlainNbd: i.plainNBD.Load()}
}

func (i *issuer) Enroll(_ context.Context, in *metapb.EnrollRequest) (*metapb.EnrollResponse, error) {
	i.requests.Add(1)
	if i.refuse.Load() || in.GetKubernetesToken() != "secret" {
		return nil, metapb.ToStatus(block.ErrPermission)
	}
	r := pki.Request{Identity: in.GetIdentity(), PublicKey: in.GetPublicKey(), At: time.Now(), Lifetime: time.Hour}
	if i.backdate.Swap(false) {
		r.At = r.At.Add(-2 * r.Lifetime)
	}
	c, err := i.ca.Issue(r)
	if err != nil {
		return nil, err
	}
	i.knowsKey.Store(true)
	return &metapb.EnrollResponse{Kind: &metapb.EnrollResponse_Issued{Issued: &metapb.IssuedCertificate{Trust: i.trust(), Certificate: c.Raw}}}, nil
}

func (i *issuer) RenewCredential(context.Context, *metapb.RenewCredentialRequest) (*metapb.IssuedCertificate, error) {
	if !i.knowsKey.Load() {
		return nil, metapb.ToStatus(block.ErrPermission)
	}
	return &metapb.IssuedCertificate{Trust: i.trust()}, nil
}

func (i *issuer) serve(t *testing.T) (address string) {
	key, err := pki.NewKey()
	testkit.Check(t, err)
	i.ca, err = pki.NewCA()
	testkit.Check(t, err)
	c, err := i.ca.Issue(pki.Request{Identity: &metapb.Identity{Role: metapb.Identity_SERVER, Name: "s"}, PublicKey: key.PublicDER, At: time.Now(), Lifetime: time.Hour})
	testkit.Check(t, err)
	server := grpc.NewServer(grpc.Creds(grpccredentials.NewServerTLSFromCert(&tls.Certificate{Certificate: [][]byte{c.Raw}, PrivateKey: key.Signer})))
	metapb.RegisterMetadataServer(server, i)
	l, err := net.Listen("tcp", "127.0.0.1:0")
	testkit.Check(t, err)
	go server.Serve(l)
	t.Cleanup(server.Stop)
	return l.Addr().String()
}

// rig is a plugin whose refreshes the test triggers.
type rig struct {
	*Enrollment
	t       *testing.T
	api     *fakeAPI
	server  issuer
	cluster block.ClusterID
}

func newRig(t *testing.T) *rig {
	r := &rig{t: t, api: newFakeAPI(t), cluster: newCluster()}
	token := filepath.Join(t.TempDir(), "token")
	testkit.Check(t, os.WriteFile(token, []byte("secret\n"), 0o600))
	r.start(Plugin{Options: Options{release, token}, Kubeconfig: r.api.kubeconfig, Identity: node1, Servers: []string{r.server.serve(t)}, Dir: t.TempDir()})
	return r
}

func (r *rig) start(p Plugin) {
	var err error
	r.Enrollment, err = OpenEnrollment(p)
	testkit.Check(r.t, err)
}

func (r *rig) publish(mode metapb.TLSMode) {
	record, err := newRecord(r.cluster, &metapb.Security{Trust: &metapb.Trust{Mode: mode, Ca: r.server.ca.Certificate.Raw, PlainNbd: true}})
	testkit.Check(r.t, err)
	r.api.change(func() { r.api.data = record.data() })
}

type connections string

const (
	none   connections = "none"
	plain  connections = "plain"
	secure connections = "TLS"
)

func allowed(config *tls.Config, err error) connections {
	switch {
	case err != nil:
		return none
	case config == nil:
		return plain
	}
	return secure
}

// step refreshes once, and checks the outcome and the metadata connections allowed afterwards.
func (r *rig) step(outcome error, want connections) {
	r.t.Helper()
	api, err := client.Dial(r.plugin.Servers, client.WithTLS(r))
	testkit.Check(r.t, err)
	defer api.Close()
	wantError(r.t, r.refresh(r.t.Context(), api, slog.New(slog.DiscardHandler)), outcome, "")
	if got := allowed(r.ClientTLS()); got != want {
		r.t.Fatalf("connections: got %s, want %s", got, want)
	}
}

func TestPluginFollowsTheSwitch(t *testing.T) {
	r := newRig(t)
	r.step(block.ErrUnavailable, none)
	for _, mode := range []metapb.TLSMode{metapb.TLSMode_TLS_OFF, metapb.TLSMode_TLS_PREPARING} {
		r.publish(mode)
		r.step(nil, plain)
	}
	r.server.refuse.Store(true)
	r.publish(metapb.TLSMode_TLS_OPTIONAL)
	r.step(block.ErrPermission, plain)
	r.server.refuse.Store(false)
	changed := r.Changed()
	r.step(nil, secure)
	select {
	case <-changed:
	default:
		t.Error("the policy did not announce the switch")
	}
}

func TestRefusedPluginDoesNotFallBack(t *testing.T) {
	r := newRig(t)
	r.server.refuse.Store(true)
	r.publish(metapb.TLSMode_TLS_OPTIONAL)
	r.step(block.ErrPermission, none)
	r.publish(metapb.TLSMode_TLS_OFF)
	r.step(block.ErrStale, none)
}

func TestOnlyAnotherClusterMayBePlainAgain(t *testing.T) {
	r := newRig(t)
	r.publish(metapb.TLSMode_TLS_REQUIRED)
	r.step(nil, secure)
	r.start(r.plugin)
	r.server.knowsKey.Store(false)
	r.publish(metapb.TLSMode_TLS_OFF)
	r.step(block.ErrStale, secure)
	r.cluster = newCluster()
	r.publish(metapb.TLSMode_TLS_OFF)
	r.step(nil, plain)
}

func TestRestartNeedsNoKubernetes(t *testing.T) {
	for _, x := range []struct {
		mode    metapb.TLSMode
		outcome error
		want    connections
	}{{metapb.TLSMode_TLS_OFF, block.ErrUnavailable, plain}, {metapb.TLSMode_TLS_REQUIRED, nil, secure}} {
		r := newRig(t)
		r.publish(x.mode)
		r.step(nil, x.want)
		r.api.change(func() { r.api.status = http.StatusServiceUnavailable })
		r.start(r.plugin)
		r.step(x.outcome, x.want)
	}
}

func TestPluginEnrollsAgainWhenExpiredOrUnknown(t *testing.T) {
	r := newRig(t)
	r.publish(metapb.TLSMode_TLS_REQUIRED)
	r.server.backdate.Store(true)
	r.step(nil, none)
	r.step(nil, secure)
	r.server.knowsKey.Store(false)
	r.step(nil, secure)
	r.step(nil, secure)
	if n := r.server.requests.Load(); n != 3 {
		t.Errorf("%d enrollments, want 3", n)
	}
}

// unavailable is a cluster without a quorum.
type unavailable struct{ metapb.MetadataClient }

func (unavailable) RenewCredential(context.Context, *metapb.RenewCredentialRequest, ...grpc.CallOption) (*metapb.IssuedCertificate, error) {
	return nil, block.ErrUnavailable
}

func TestOutageCausesNoEnrollment(t *testing.T) {
	r := newRig(t)
	r.publish(metapb.TLSMode_TLS_REQUIRED)
	r.step(nil, secure)
	wantError(t, r.refresh(t.Context(), unavailable{}, slog.New(slog.DiscardHandler)), block.ErrUnavailable, "")
}

func TestOnlyAServerAllowsPlainNBD(t *testing.T) {
	r := newRig(t)
	r.publish(metapb.TLSMode_TLS_REQUIRED)
	for _, want := range []connections{secure, plain, secure} {
		r.server.plainNBD.Store(want == plain)
		r.step(nil, secure)
		r.start(r.plugin) // the setting survives a restart
		policy := credentials.ForNBD(r)
		if got := allowed(policy.ClientTLS()); got != want || policy.PlainNBD() != (want == plain) {
			t.Fatalf("NBD: got %s and PlainNBD %t, want %s", got, policy.PlainNBD(), want)
		}
	}
}

func TestTokenGoesOnlyToThePublishedCA(t *testing.T) {
	r := newRig(t)
	ctx, cancel := context.WithTimeout(t.Context(), time.Second)
	defer cancel()
	if err := r.enroll(ctx, requiredRecord(t)); err == nil || r.server.requests.Load() != 0 {
		t.Errorf("a server of another CA got the token: %v", err)
	}
}
