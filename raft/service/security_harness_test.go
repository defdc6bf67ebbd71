package service

import (
	"cmp"
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/sha256"
	"crypto/x509"
	"errors"
	"fmt"
	"math/big"
	"net"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/internal/access"
	"github.com/gabion-storage/gabion/raft/internal/channel"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func privateKey(seed []byte) ed25519.PrivateKey { return ed25519.NewKeyFromSeed(sha256Of(seed)) }

func publicKey(name string) []byte {
	return testkit.Must(x509.MarshalPKIXPublicKey(privateKey([]byte(name)).Public()))
}

// fakeAuthority is the Authority of n1. A CA's key follows from its serial number.
type fakeAuthority struct {
	config    Config
	bootstrap *metapb.Security
	meanwhile func() // runs once, during the next Seal or Issue
}

func (a *fakeAuthority) Stored() *metapb.Security {
	return cmp.Or(a.config.Machine.View().Security(), a.bootstrap)
}

func (a *fakeAuthority) Describe() (*metapb.ServerTLS, error) {
	return &metapb.ServerTLS{PublicKey: publicKey("n1"), SealingKey: []byte("n1"), Version: a.Stored().GetVersion()}, nil
}

func (a *fakeAuthority) NewCA(state *metapb.Security) (*metapb.Security, error) {
	ca := &x509.Certificate{IsCA: true, BasicConstraintsValid: true, SerialNumber: big.NewInt(int64(state.Version) + 1)}
	key, next := privateKey(ca.SerialNumber.Bytes()), proto.CloneOf(state)
	next.Trust.Ca = testkit.Must(x509.CreateCertificate(rand.Reader, ca, ca, key.Public(), key))
	next.Trust.PreviousCa, next.Trust.CrossCertificate = state.Trust.Ca, state.Trust.Ca
	for _, c := range next.Credentials {
		if c.Identity.Role == metapb.Identity_SERVER {
			c.SealedCaKey = sha256Of(next.Trust.Ca)
		}
	}
	return next, nil
}

func (a *fakeAuthority) interrupt() {
	if f := a.meanwhile; f != nil {
		a.meanwhile = nil
		f()
	}
}

func (a *fakeAuthority) Seal(state *metapb.Security, _ []byte) ([]byte, error) {
	a.interrupt()
	return sha256Of(state.Trust.Ca), nil
}

func (a *fakeAuthority) Issue(state *metapb.Security, _ *metapb.Identity, key []byte, lifetime time.Duration) (*x509.Certificate, error) {
	a.interrupt()
	ca, now := testkit.Must(x509.ParseCertificate(state.Trust.Ca)), a.config.Clock()
	template := &x509.Certificate{NotBefore: now, NotAfter: now.Add(lifetime)}
	return x509.ParseCertificate(testkit.Must(x509.CreateCertificate(rand.Reader, template, ca, testkit.Must(x509.ParsePKIXPublicKey(key)), privateKey(ca.SerialNumber.Bytes()))))
}

func (a *fakeAuthority) Due(c *x509.Certificate) bool {
	return a.config.Clock().Sub(c.NotBefore) >= c.NotAfter.Sub(c.NotBefore)/2
}

// fakeReviewer accepts the token that spells the identity. The token "slow" blocks.
type fakeReviewer struct{ blocked chan struct{} }

func (r fakeReviewer) Review(ctx context.Context, token string, id *metapb.Identity) error {
	if token == "slow" {
		r.blocked <- struct{}{}
		<-ctx.Done()
	}
	if token != id.Text() {
		return block.ErrPermission
	}
	return nil
}

// tlsWorld calls the security handlers directly, without the checks of access.Gate.
type tlsWorld struct {
	*world
	authority *fakeAuthority
	reviewer  fakeReviewer
	loop      *access.Loop
	admin     context.Context
}

// newTLSWorld bootstraps n1 with the mode off or required.
func newTLSWorld(t *testing.T, mode metapb.TLSMode) *tlsWorld {
	w := &tlsWorld{authority: &fakeAuthority{}, reviewer: fakeReviewer{make(chan struct{})}}
	if mode != metapb.TLSMode_TLS_OFF {
		w.authority.bootstrap = testkit.Must(w.authority.NewCA(&metapb.Security{
			Trust: &metapb.Trust{Mode: mode}, CertificateLifetime: int64(metapb.DefaultCertificateLifetime),
			Credentials: []*metapb.Credential{{Identity: testkit.Must(metapb.ParseIdentity("server:n1")), Fingerprint: sha256Of(publicKey("n1")), SealingKey: []byte("n1")}},
		}))
		w.authority.bootstrap.Version = 1
	}
	w.world = newWorld(t, func(c *Config) { w.authority.config, c.Authority, c.TokenReviewer = *c, w.authority, w.reviewer })
	w.loop, w.admin = &access.Loop{Manager: w.service.security}, w.caller("admin:a")
	testkit.Must(w.service.store.machine.until(t.Context(), func(v *metadata.View) bool { return v.Cluster() != nil }))
	w.ok(w.join(node("n1")))
	return w
}

// caller returns the context of a recorded call over TLS; an empty identity is anonymous.
func (w *tlsWorld) caller(identity string) context.Context {
	id, _ := metapb.ParseIdentity(identity)
	return access.WithCall(w.t.Context(), access.Call{Rule: access.Rule{Recorded: true}, Caller: channel.Caller{Identity: id, TLS: true}})
}

func (w *tlsWorld) ok(err error) {
	w.t.Helper()
	testkit.Check(w.t, err)
}

func (w *tlsWorld) refused(err, kind error, reason string) {
	w.t.Helper()
	if !errors.Is(err, kind) || !strings.Contains(err.Error(), reason) {
		w.t.Fatalf("got %v, want %v with %q", err, kind, reason)
	}
}

func (w *tlsWorld) view() *metadata.View { return w.service.store.view() }

func (w *tlsWorld) key(name string) *metapb.Credential {
	return w.view().Credential(sha256Of(publicKey(name)))
}

// unchangedBy checks that f leaves the security state alone.
func (w *tlsWorld) unchangedBy(f func()) {
	w.t.Helper()
	before := w.view().Security()
	if f(); w.view().Security() != before {
		w.t.Fatalf("the state changed from\n%v to\n%v", before, w.view().Security())
	}
}

// after lets time pass, and runs a round of the leader's loop.
func (w *tlsWorld) after(d time.Duration) {
	w.t.Helper()
	w.clock.pass(d)
	w.ok(w.loop.Round(w.t.Context()))
}

func (w *tlsWorld) warns(problem string) {
	w.t.Helper()
	status := testkit.Must(w.service.GetStatus(w.admin, nil))
	says := func(c *metapb.Cause) bool { return c.Kind == "TLSIncomplete" && strings.Contains(c.Problem, problem) }
	if !strings.Contains(fmt.Sprint(status.Conditions), problem) || !slices.ContainsFunc(status.Causes, says) {
		w.t.Fatalf("no condition or no cause says %q: %v", problem, status)
	}
}

func (w *tlsWorld) join(n *metapb.Node) error {
	n.Directory = "directory of " + n.Name
	return errorOf(w.service.RegisterNode(w.admin, &metapb.RegisterNodeRequest{Node: n}))
}

func (w *tlsWorld) configure(in *metapb.ConfigureTLSRequest) error {
	return errorOf(w.service.ConfigureTLS(w.admin, in))
}

func (w *tlsWorld) rotate(force bool) error {
	return errorOf(w.service.RotateCA(w.admin, &metapb.RotateCARequest{Ca: w.view().Security().Trust.Ca, Force: force}))
}

func (w *tlsWorld) createToken() {
	testkit.Must(w.service.CreateJoinToken(w.admin, &metapb.CreateJoinTokenRequest{Digest: sha256Of([]byte("secret"))}))
}

func byToken(identity, key string) *metapb.EnrollRequest {
	return &metapb.EnrollRequest{Identity: testkit.Must(metapb.ParseIdentity(identity)), PublicKey: publicKey(key), SealingKey: []byte(key),
		Proof: &metapb.EnrollRequest_JoinSecret{JoinSecret: []byte("secret")}}
}

func byKubernetes(identity, key, token string) *metapb.EnrollRequest {
	in := byToken(identity, key)
	in.Proof = &metapb.EnrollRequest_KubernetesToken{KubernetesToken: token}
	return in
}

func (w *tlsWorld) enroll(in *metapb.EnrollRequest) error {
	return errorOf(w.service.Enroll(w.caller(""), in))
}

// issue returns a certificate for the key that is named like the identity.
func (w *tlsWorld) issue(identity string, lifetime time.Duration) []byte {
	return testkit.Must(w.service.IssueCredential(w.admin, &metapb.IssueCredentialRequest{
		Identity: testkit.Must(metapb.ParseIdentity(identity)), PublicKey: publicKey(identity), Lifetime: int64(lifetime)})).Certificate
}

func (w *tlsWorld) renew(identity string, stored []byte) []byte {
	return testkit.Must(w.service.RenewCredential(w.caller(identity), &metapb.RenewCredentialRequest{Certificate: stored})).Certificate
}

// fakeServer is n2. It reports what a test tells it to.
type fakeServer struct {
	metapb.UnimplementedMetadataServer
	node  *metapb.Node
	world *tlsWorld
	ahead atomic.Int64 // of the committed version; negative: behind
	plain atomic.Int32 // the port that has a plain connection
}

func (w *tlsWorld) startFakeServer() *fakeServer {
	f, l, server := &fakeServer{node: node("n2"), world: w}, testkit.Must(net.Listen("tcp", "127.0.0.1:0")), grpc.NewServer()
	f.node.MetadataAddress = l.Addr().String()
	metapb.RegisterMetadataServer(server, f)
	go server.Serve(l)
	w.t.Cleanup(server.Stop)
	return f
}

func (f *fakeServer) GetServerTLS(context.Context, *metapb.GetServerTLSRequest) (*metapb.ServerTLS, error) {
	out := &metapb.ServerTLS{PublicKey: publicKey("n2"), SealingKey: []byte("n2")}
	out.Version = uint64(max(0, int64(f.world.view().Security().GetVersion())+f.ahead.Load()))
	if port := f.plain.Load(); port != 0 {
		out.Plain = []*metapb.PlainConnections{{Port: metapb.PlainConnections_Port(port), Count: 1, Hosts: []string{"192.0.2.1"}}}
	}
	return out, nil
}

func sha256Of(b []byte) []byte {
	sum := sha256.Sum256(b)
	return sum[:]
}
