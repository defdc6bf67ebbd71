package credentials

import (
	"context"
	"crypto/x509"
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/security/pki"
)

const lifetime = 5 * time.Second

// issuer is a cluster with one client. The scripts in cmd/gabion use a real one.
type issuer struct {
	metapb.MetadataClient
	ca       *pki.CA
	plainNBD bool
	request  pki.Request
	reported func(*x509.Certificate)
}

func issueAt(t *testing.T, path string) (*Source, *issuer) {
	t.Helper()
	s, i := At(path), &issuer{ca: testkit.Must(pki.NewCA()), reported: func(*x509.Certificate) {}}
	testkit.Check(t, s.Issue(t.Context(), i, testkit.Must(metapb.ParseIdentity("node:a")), lifetime))
	return s, i
}

func (i *issuer) answer(issue bool) (*metapb.IssuedCertificate, error) {
	r := &metapb.IssuedCertificate{Trust: &metapb.Trust{Ca: i.ca.Certificate.Raw, PlainNbd: i.plainNBD}}
	if issue {
		i.request.At = time.Now()
		r.Certificate = testkit.Must(i.ca.Issue(i.request)).Raw
	}
	return r, nil
}

func (i *issuer) IssueCredential(_ context.Context, in *metapb.IssueCredentialRequest, _ ...grpc.CallOption) (*metapb.IssuedCertificate, error) {
	i.request = pki.Request{Identity: in.GetIdentity(), PublicKey: in.GetPublicKey(), Lifetime: time.Duration(in.GetLifetime())}
	return i.answer(true)
}

func (i *issuer) RenewCredential(_ context.Context, in *metapb.RenewCredentialRequest, _ ...grpc.CallOption) (*metapb.IssuedCertificate, error) {
	if in.GetCertificate() == nil {
		return i.answer(false)
	}
	c := testkit.Must(x509.ParseCertificate(in.GetCertificate()))
	i.reported(c)
	return i.answer(pki.Due(c, time.Now()))
}

// inFakeTime runs a test in which sleeping only advances the clock.
func inFakeTime(t *testing.T, test func(t *testing.T, file string)) {
	synctest.Test(t, func(t *testing.T) { test(t, filepath.Join(t.TempDir(), "a.pem")) })
}

func TestRunReportsOnlyStoredCertificates(t *testing.T) {
	inFakeTime(t, func(t *testing.T, file string) {
		_, i := issueAt(t, file)
		testkit.Check(t, os.Symlink(file, file+".link"))
		i.reported = func(c *x509.Certificate) {
			if !testkit.Must(pki.Load(file)).Leaf().Equal(c) {
				t.Error("the reported certificate is not in the link's target")
			}
		}
		ctx, cancel := context.WithTimeout(t.Context(), 3*lifetime)
		defer cancel()
		testkit.Must(openExisting(file+".link")).Run(ctx, i, slog.New(slog.DiscardHandler))
		_, err := At(file).Current()
		testkit.Check(t, err)
	})
}

func TestUnstoredCertificateIsNotConfirmed(t *testing.T) {
	inFakeTime(t, func(t *testing.T, file string) {
		s, i := issueAt(t, file)
		reports := 0
		i.reported = func(*x509.Certificate) {
			reports++
			testkit.Check(t, os.RemoveAll(filepath.Dir(file)))
		}
		time.Sleep(lifetime / 2)
		// The second attempt knows in advance, and has no certificate issued.
		for _, want := range []error{block.ErrIO, block.ErrReadOnly} {
			if err := s.Renew(t.Context(), i); !errors.Is(err, want) || reports != 1 {
				t.Errorf("got %v after %d reports, want %v after 1", err, reports, want)
			}
		}
	})
}

func TestExpiredFileCanBeReplaced(t *testing.T) {
	inFakeTime(t, func(t *testing.T, file string) {
		s, _ := issueAt(t, file)
		time.Sleep(lifetime + time.Second)
		if _, err := s.ClientTLS(); !errors.Is(err, block.ErrPermission) || !strings.Contains(err.Error(), "gabion credentials create node:a") {
			t.Errorf("got %v, want a refusal with the remedy", err)
		}
		changed := s.Changed()
		issueAt(t, file)
		testkit.Must(s.ClientTLS())
		<-changed
	})
}

func TestDamagedFileNeverMeansPlain(t *testing.T) {
	inFakeTime(t, func(t *testing.T, file string) {
		s, _ := issueAt(t, file)
		testkit.Check(t, os.Truncate(file, 100))
		if testkit.Must(s.ClientTLS()) == nil {
			t.Error("a running client lost its credentials")
		}
		for _, path := range []string{file, file + ".missing", ""} {
			if _, err := ForNBD(At(path)).ClientTLS(); err == nil {
				t.Errorf("%q allows a connection", path)
			}
		}
	})
}

func TestPlainNBDFollowsTheCluster(t *testing.T) {
	inFakeTime(t, func(t *testing.T, file string) {
		s, i := issueAt(t, file)
		for _, i.plainNBD = range []bool{true, false} {
			changed := ForNBD(s).Changed()
			testkit.Check(t, s.Renew(t.Context(), i))
			<-changed
			if plain := testkit.Must(ForNBD(s).ClientTLS()) == nil; plain != i.plainNBD || testkit.Must(s.ClientTLS()) == nil {
				t.Errorf("plain_nbd=%v must apply to NBD, and only to NBD", i.plainNBD)
			}
		}
	})
}

func TestRenewalDropsThePreviousCA(t *testing.T) {
	inFakeTime(t, func(t *testing.T, file string) {
		s, i := issueAt(t, file)
		rotating := testkit.Must(pki.Load(file))
		rotating.CAs = append(rotating.CAs, testkit.Must(pki.NewCA()).Certificate)
		testkit.Check(t, rotating.Save(file))
		testkit.Check(t, s.Renew(t.Context(), i))
		if cas := testkit.Must(pki.Load(file)).CAs; len(cas) != 1 || !cas[0].Equal(i.ca.Certificate) {
			t.Errorf("the file trusts %d CAs, want only the current one", len(cas))
		}
	})
}

func TestFindWithoutLocalServer(t *testing.T) {
	t.Setenv("XDG_CONFIG_HOME", t.TempDir())
	find := func(path string) (*Source, error) { return Find(t.Context(), path, []string{"127.0.0.1:0"}) }
	if testkit.Must(testkit.Must(find("")).ClientTLS()) != nil {
		t.Error("TLS without credentials")
	}
	dir := testkit.Must(UserDir())
	standard, other := filepath.Join(dir, "credentials.pem"), filepath.Join(dir, "other.pem")
	testkit.Check(t, errors.Join(os.Mkdir(dir, 0o700), os.Symlink(other, standard)))
	if _, err := find(""); err == nil {
		t.Error("a broken default file is ignored")
	}
	issueAt(t, other)
	for given, want := range map[string]string{"": standard, other: other} {
		if got := testkit.Must(find(given)).Path(); got != want {
			t.Errorf("Find(%q) uses %q, want %q", given, got, want)
		}
	}
}
