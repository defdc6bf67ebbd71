package pki

import (
	"bytes"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/atomicfile"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// issue returns credentials that are valid for an hour from at.
func issue(ca *CA, identity string, at time.Time) *Credentials {
	key := testkit.Must(NewKey())
	certificate := testkit.Must(ca.Issue(Request{Identity: testkit.Must(metapb.ParseIdentity(identity)), PublicKey: key.PublicDER, At: at, Lifetime: time.Hour}))
	return testkit.Must(NewCredentials(key, certificate.Raw, &metapb.Trust{Ca: ca.Certificate.Raw}))
}

func TestClientsTrustOnlyServersOfTheirCA(t *testing.T) {
	ca, next, other, now := testkit.Must(NewCA()), testkit.Must(NewCA()), testkit.Must(NewCA()), time.Now()
	node := issue(ca, "node:a", now)
	forger := &CA{node.Leaf(), node.Key}
	configs := map[string]*tls.Config{"credentials": node.ClientTLS(), "token": JoinToken{Pin: Fingerprint(ca.key.PublicDER)}.ClientTLS()}
	for name, c := range map[string]struct {
		chain []*x509.Certificate
		says  string
	}{
		"a server":               {issue(ca, "server:a", now).Chain, "<nil>"},
		"a clock ahead":          {issue(ca, "server:a", now.Add(23*time.Hour)).Chain, "<nil>"},
		"the next CA":            {[]*x509.Certificate{issue(next, "server:a", now).Leaf(), testkit.Must(ca.CrossSign(next)), ca.Certificate}, "<nil>"},
		"a clock far ahead":      {issue(ca, "server:a", now.Add(25*time.Hour)).Chain, "check the clocks"},
		"expired":                {issue(ca, "server:a", now.Add(-2*time.Hour)).Chain, "expired at"},
		"a client":               {node.Chain, "key usage"},
		"another cluster":        {issue(other, "server:a", now).Chain, "cluster"},
		"our CA merely appended": {append(issue(other, "server:a", now).Chain, ca.Certificate), "unknown authority"},
		"signed by a client":     {append(issue(forger, "server:a", now).Chain, ca.Certificate), "unknown authority"},
	} {
		for kind, config := range configs {
			if err := config.VerifyConnection(tls.ConnectionState{PeerCertificates: c.chain}); !strings.Contains(fmt.Sprint(err), c.says) {
				t.Errorf("%s, with %s: got %v, want %q", name, kind, err, c.says)
			}
		}
	}
}

func TestRenewalIsDueAfterHalfTheLifetime(t *testing.T) {
	now := time.Now()
	leaf := issue(testkit.Must(NewCA()), "node:a", now).Leaf()
	for after, want := range map[time.Duration]bool{0: false, 29 * time.Minute: false, 31 * time.Minute: true, -25 * time.Hour: true} {
		if got := Due(leaf, now.Add(after)); got != want {
			t.Errorf("after %v: due is %v", after, got)
		}
	}
}

func TestOnlyItsServerUnsealsTheCAKey(t *testing.T) {
	ca, keys := testkit.Must(NewCA()), testkit.Must(NewServerKeys())
	sealed := testkit.Must(ca.Seal(keys.SealingKey()))
	if _, err := testkit.Must(ParseServerKeys(testkit.Must(keys.Encode()))).Unseal(ca.Certificate.Raw, sealed); err != nil {
		t.Errorf("the server, after a restart: %v", err)
	}
	if _, err := testkit.Must(NewServerKeys()).Unseal(ca.Certificate.Raw, sealed); err == nil {
		t.Error("another server unsealed the key")
	}
	if _, err := keys.Unseal(testkit.Must(NewCA()).Certificate.Raw, sealed); err == nil {
		t.Error("the key was accepted for another CA")
	}
}

func TestSavedCredentialsArePrivateAndLoad(t *testing.T) {
	c := issue(testkit.Must(NewCA()), "read-only:a b", time.Now())
	file, windows := filepath.Join(t.TempDir(), "c.pem"), filepath.Join(t.TempDir(), "c.pem")
	nbd, manager, wide := t.TempDir(), t.TempDir(), filepath.Join(t.TempDir(), "c.pem")
	for path, err := range map[string]error{
		file: c.Save(file), nbd: NBDLayout.Save(nbd, c), manager: CertManagerLayout.Save(manager, c),
		wide:    atomicfile.Write(wide, []byte(testkit.UTF16(string(testkit.Must(c.Encode()))))),
		windows: atomicfile.Write(windows, []byte("\ufeff"+strings.ReplaceAll(string(testkit.Must(c.Encode())), "\n", "\r\n"))),
	} {
		if err != nil || !bytes.Equal(testkit.Must(testkit.Must(Load(path)).Encode()), testkit.Must(c.Encode())) {
			t.Errorf("%s does not hold the credentials: %v", path, err)
		}
	}
	if mode := testkit.Must(os.Stat(file)).Mode(); mode != 0o600 {
		t.Errorf("the file has mode %v", mode)
	}
	if os.Chmod(file, 0o644) != nil || c.Save(file) != nil || testkit.Must(os.Stat(file)).Mode() != 0o640 {
		t.Error("a replaced file must keep the access of its group, and of no other user")
	}
}

func TestSecretsAreNotPrinted(t *testing.T) {
	keys := testkit.Must(NewServerKeys())
	for _, verb := range []string{"%v", "%+v", "%#v", "%s", "%x"} {
		if got, want := fmt.Sprintf(verb+" "+verb, NewJoinToken(), keys), fmt.Sprintf("gabion1.… key %.8x", Fingerprint(keys.PublicDER)); got != want {
			t.Errorf("%s prints %q, want %q", verb, got, want)
		}
	}
}

func FuzzParseJoinToken(f *testing.F) {
	f.Add("\ufeff" + JoinToken{Fingerprint(nil), make([]byte, secretSize)}.Reveal() + "\r\n")
	f.Add("gabion1..")
	f.Fuzz(func(t *testing.T, text string) {
		if token, err := ParseJoinToken(text); err == nil && testkit.Must(ParseJoinToken(token.Reveal())).Reveal() != token.Reveal() {
			t.Error("the token changed in a round trip")
		}
	})
}

func FuzzParseCredentials(f *testing.F) {
	f.Add(testkit.Must(issue(testkit.Must(NewCA()), "admin:a", time.Now()).Encode()))
	f.Fuzz(func(t *testing.T, text []byte) {
		if c, err := parseCredentials(text); err == nil && !testkit.Must(parseCredentials(testkit.Must(c.Encode()))).Identity.Equal(c.Identity) {
			t.Error("the identity changed in a round trip")
		}
	})
}

func FuzzParseServerKeys(f *testing.F) {
	f.Add(testkit.Must(testkit.Must(NewServerKeys()).Encode()))
	f.Fuzz(func(t *testing.T, text []byte) {
		if k, err := ParseServerKeys(text); err == nil && !bytes.Equal(testkit.Must(ParseServerKeys(testkit.Must(k.Encode()))).SealingKey(), k.SealingKey()) {
			t.Error("the key changed in a round trip")
		}
	})
}
