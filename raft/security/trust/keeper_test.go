package trust

import (
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/security/pki"
)

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func bootstrapped(t testing.TB) *Keeper {
	k := testkit.Must(New(Config{Data: t.TempDir(), Node: "n1", Log: slog.New(slog.DiscardHandler)}))
	check(k.Bootstrap(false, time.Hour))
	return k
}

// change adopts the next version of the state.
func change(k *Keeper, edit func(*metapb.Security)) {
	next := proto.CloneOf(k.Stored())
	edit(next)
	next.Version++
	check(k.Adopt(next))
}

// signed returns a connection whose peer has a certificate of the cluster CA.
func signed(k *Keeper, identity string, key pki.Key) *tls.ConnectionState {
	leaf := testkit.Must(k.Issue(k.Stored(), testkit.Must(metapb.ParseIdentity(identity)), key.PublicDER, time.Hour))
	return &tls.ConnectionState{PeerCertificates: testkit.Must(pki.NewCredentials(key, leaf.Raw, k.Stored().GetTrust())).Chain}
}

func register(k *Keeper, identity string) pki.Key {
	key := testkit.Must(pki.NewKey())
	change(k, func(s *metapb.Security) {
		s.Credentials = append(s.Credentials, &metapb.Credential{Identity: testkit.Must(metapb.ParseIdentity(identity)), Fingerprint: pki.Fingerprint(key.PublicDER)})
	})
	return key
}

func wantVerdict(t *testing.T, k *Keeper, peer *tls.ConnectionState, says string) {
	t.Helper()
	if _, err := k.Identify(peer); !strings.Contains(fmt.Sprint(err), says) {
		t.Errorf("got %v, want %q", err, says)
	}
}

func TestPortsAdmitTheirRoles(t *testing.T) {
	k := bootstrapped(t)
	admitting := func(peer *tls.ConnectionState) string {
		return fmt.Sprint(slices.DeleteFunc([]Port{Raft, Replica, Relay, NBD}, func(p Port) bool { return k.Policy(p).Admit(peer) != nil }))
	}
	for identity, want := range map[string]string{
		"server:n2": "[RAFT REPLICA RELAY NBD]", "node:a": "[NBD]", "admin:a": "[NBD]", "read-only:a": "[]", "controller:a": "[]",
	} {
		if got := admitting(signed(k, identity, register(k, identity))); got != want {
			t.Errorf("%s is admitted by %s, want %s", identity, got, want)
		}
	}
	if got := admitting(nil) + admitting(&tls.ConnectionState{}); got != "[][]" {
		t.Errorf("plain and anonymous peers are admitted by %s", got)
	}
	change(k, func(s *metapb.Security) { s.Trust.PlainNbd = true })
	if got := admitting(nil); got != "[NBD]" {
		t.Errorf("with plain NBD, a plain peer is admitted by %s", got)
	}
}

// A removed server still has the CA key.
func TestTheCAKeyAloneGrantsNothing(t *testing.T) {
	k := bootstrapped(t)
	wantVerdict(t, k, signed(k, "admin:a", testkit.Must(pki.NewKey())), "not registered")
	wantVerdict(t, k, signed(k, "server:n1", testkit.Must(pki.NewKey())), "not registered")
	impostor := signed(k, "server:n1", register(k, "node:a"))
	wantVerdict(t, k, impostor, "not registered")
	if err := testkit.Must(k.ClientTLS()).VerifyConnection(*impostor); !errors.Is(err, block.ErrPermission) {
		t.Errorf("dialing an impostor: %v", err)
	}
}

func TestConnectionOutlivesExpiryButNotRevocation(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		k := bootstrapped(t)
		key := register(k, "node:a")
		open, late := signed(k, "node:a", key), signed(k, "node:a", key)
		wantVerdict(t, k, open, "<nil>")
		time.Sleep(2 * time.Hour)
		wantVerdict(t, k, late, "expired")
		wantVerdict(t, k, open, "<nil>")

		before := k.Stored()
		change(k, func(s *metapb.Security) {
			s.Credentials, s.Revoked = s.Credentials[:1], []*metapb.Identity{s.Credentials[1].Identity}
		})
		check(k.Adopt(before)) // as when the Raft log is replayed
		wantVerdict(t, k, open, "revoked")
	})
}

func TestExpiredCertificateReachesOnlyNBD(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		k, stranger := bootstrapped(t), bootstrapped(t)
		key, expiry := register(k, "node:a"), time.Now().Add(time.Hour)
		node := signed(k, "node:a", key)
		others := map[string]*tls.ConnectionState{
			"an admin": signed(k, "admin:a", register(k, "admin:a")), "a server": signed(k, "server:n2", register(k, "server:n2")),
			"an unknown key": signed(k, "node:a", testkit.Must(pki.NewKey())), "another name": signed(k, "node:b", key),
			"another CA": signed(stranger, "node:a", key),
		}
		connect := func() *tls.ConnectionState { return &tls.ConnectionState{PeerCertificates: node.PeerCertificates} }
		time.Sleep(2 * time.Hour)
		if _, got, err := k.IdentifyNBD(node); err != nil || !got.Equal(expiry) {
			t.Errorf("it expired at %v, want %v: %v", got, expiry, err)
		}
		for _, port := range []Port{NBD, Raft, Replica, Relay, HTTP} {
			if err := k.Policy(port).Admit(connect()); (err == nil) != (port == NBD) {
				t.Errorf("port %v: %v", port, err)
			}
		}
		wantVerdict(t, k, connect(), "expired at") // as the metadata service asks
		for name, peer := range others {
			if k.Policy(NBD).Admit(peer) == nil {
				t.Errorf("the NBD port admits %s", name)
			}
		}

		change(k, func(s *metapb.Security) { s.Credentials = slices.Delete(s.Credentials, 1, 2) })
		if k.Policy(NBD).Admit(node) == nil || k.Policy(NBD).Admit(connect()) == nil {
			t.Error("the NBD port admits a revoked key")
		}
	})
}

func TestServerRenewsWhileRunningAndAfterYearsOff(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		k := bootstrapped(t)
		wantFresh := func() {
			t.Helper()
			if left := time.Until(testkit.Must(pki.Load(k.store.path(credentialsFile))).Leaf().NotAfter); left != time.Hour {
				t.Errorf("the certificate has %v left", left)
			}
		}
		time.Sleep(31 * time.Minute)
		check(k.Refresh())
		wantFresh()
		time.Sleep(30 * 365 * 24 * time.Hour)
		k = testkit.Must(New(k.config))
		check(k.Load())
		wantFresh()
		check(k.verifyServer(k.view.Load().own.Chain))
	})
}

func TestLostFilesNeverTurnTLSOff(t *testing.T) {
	for name, c := range map[string]struct {
		damage func(store) error
		want   error
	}{
		"no directory": {func(s store) error { return os.RemoveAll(s.path("tls")) }, ErrStateLost},
		"empty state":  {func(s store) error { return os.Truncate(s.path(stateFile), 0) }, block.ErrCorrupt},
		"short state":  {func(s store) error { return os.Truncate(s.path(stateFile), 100) }, block.ErrCorrupt},
		"no keys":      {func(s store) error { return os.Remove(s.path(keysFile)) }, block.ErrPermission},
		"empty keys":   {func(s store) error { return os.Truncate(s.path(keysFile), 0) }, block.ErrFormat},
	} {
		k := bootstrapped(t)
		check(c.damage(k.store))
		if err := testkit.Must(New(k.config)).Load(); !errors.Is(err, c.want) {
			t.Errorf("%s: got %v, want %v", name, err, c.want)
		}
	}
}

func TestStateHoldsWhileItCannotBeStored(t *testing.T) {
	k := bootstrapped(t)
	check(errors.Join(os.Remove(k.store.path(stateFile)), os.Mkdir(k.store.path(stateFile), 0o700)))
	next := proto.CloneOf(k.Stored())
	next.Version++
	if err := k.Adopt(next); !errors.Is(err, ErrNotStored) || k.Stored() != next || k.Version() != 1 {
		t.Errorf("got %v, with version %d in effect and %d confirmed", err, k.Stored().GetVersion(), k.Version())
	}
	check(os.Remove(k.store.path(stateFile)))
	if err := k.Refresh(); err != nil || k.Version() != 2 || testkit.Must(k.store.loadState()).GetVersion() != 2 {
		t.Errorf("after the repair: %v, version %d", err, k.Version())
	}
}

func TestExpiredExternalCAYieldsToTheClusterCA(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		caKey, key, config := testkit.Must(pki.NewKey()), testkit.Must(pki.NewKey()), bootstrapped(t).config
		ca := &x509.Certificate{Subject: pkix.Name{CommonName: "ca"}, IsCA: true, BasicConstraintsValid: true, NotAfter: time.Now().Add(time.Hour)}
		leaf := &x509.Certificate{Subject: pkix.Name{CommonName: "n1", OrganizationalUnit: []string{"gabion:server"}}, NotAfter: time.Now().Add(9 * time.Hour)}
		sign := func(c *x509.Certificate, key pki.Key) []*x509.Certificate {
			return testkit.Must(x509.ParseCertificates(testkit.Must(x509.CreateCertificate(rand.Reader, c, ca, key.Public(), caKey))))
		}
		config.External = t.TempDir()
		check(pki.CertManagerLayout.Save(config.External, &pki.Credentials{Key: key, Chain: sign(leaf, key), CAs: sign(ca, caKey)}))
		for _, want := range []bool{false, true} {
			k := testkit.Must(New(config))
			check(k.Load())
			if got := pki.Managed(k.view.Load().present(true).Leaf); got != want {
				t.Errorf("at %v, the server presents its cluster certificate: %v", time.Now(), got)
			}
			time.Sleep(2 * time.Hour)
		}
	})
}

func TestLocalFindsOnlyTheServerAtTheAddress(t *testing.T) {
	k, metadata := bootstrapped(t), testkit.Must(net.Listen("tcp", "127.0.0.1:0"))
	defer metadata.Close()
	go k.ServeLocal(t.Context(), testkit.Must(ListenLocal(metadata)))
	port := metadata.Addr().(*net.TCPAddr).Port
	for host, want := range map[string]bool{"127.0.0.1": true, "localhost": true, "127.0.0.2": false} {
		path, found := Local(t.Context(), []string{fmt.Sprint(host, ":", port)})
		if found != want || found && path != k.store.path(credentialsFile) {
			t.Errorf("%s: got %q, %v", host, path, found)
		}
	}
}

func FuzzDecodeState(f *testing.F) {
	f.Add(testkit.Must(bootstrapped(f).store.read(stateFile)), uint(7))
	f.Fuzz(func(t *testing.T, content []byte, at uint) {
		if _, ok := decodeState(content); !ok {
			return
		}
		content = slices.Clone(content)
		content[at%uint(len(content))] ^= 1
		if _, ok := decodeState(content); ok {
			t.Error("a flipped bit went unnoticed")
		}
	})
}

func TestRemovalIsRecognisedWithoutItsText(t *testing.T) {
	k := bootstrapped(t)
	change(k, func(s *metapb.Security) {
		s.Revoked = append(s.Revoked, testkit.Must(metapb.ParseIdentity("server:n2")))
	})
	_, refusal := k.Identify(signed(k, "server:n2", testkit.Must(pki.NewKey())))
	reworded := status.Convert(metapb.ToStatus(refusal)).Proto()
	reworded.Message = "other words"
	removed := metapb.FromStatus(status.ErrorProto(reworded))
	other := metapb.FromStatus(metapb.ToStatus(block.ErrPermission)) // of a failed rejoin, before the enrollment
	for _, err := range []error{removed, errors.Join(other, removed), fmt.Errorf("join: %w", errors.Join(removed, other))} {
		if !SaysRemoved(err, "n2") || SaysRemoved(err, "n3") {
			t.Errorf("%v must name n2 alone", err)
		}
	}
}
