package credentials

import (
	"bytes"
	"context"
	"fmt"
	"log/slog"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/raft/apiclient"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/security/pki"
)

// Enroll exchanges a Kubernetes ServiceAccount token for credentials, and stores them. The client
// api must present no certificate: see pki.AnonymousTLS. An identity keeps its previous key, so
// that its open connections stay valid.
func (s *Source) Enroll(ctx context.Context, api metapb.MetadataClient, id *metapb.Identity, token string) error {
	key, err := s.keyOf(id)
	if err != nil {
		return err
	}
	r, err := api.Enroll(ctx, &metapb.EnrollRequest{
		Identity: id, PublicKey: key.PublicDER, Proof: &metapb.EnrollRequest_KubernetesToken{KubernetesToken: token},
	})
	if err != nil {
		return err
	}
	return s.accept(key, r.GetIssued())
}

func (s *Source) keyOf(id *metapb.Identity) (pki.Key, error) {
	_ = s.reload() // missing or damaged credentials get a new key
	if c := s.held(); c != nil && c.Identity.Equal(id) && pki.Managed(c.Leaf()) {
		return c.Key, nil
	}
	return pki.NewKey()
}

// Issue has an admin's client register a new key, and stores the credentials. A lifetime of 0 is
// the cluster's default.
func (s *Source) Issue(ctx context.Context, admin metapb.MetadataClient, id *metapb.Identity, lifetime time.Duration) error {
	key, err := pki.NewKey()
	if err != nil {
		return err
	}
	issued, err := admin.IssueCredential(ctx, &metapb.IssueCredentialRequest{Identity: id, PublicKey: key.PublicDER, Lifetime: int64(lifetime)})
	if err != nil {
		return err
	}
	return s.accept(key, issued)
}

// accept stores credentials if they have changed.
func (s *Source) accept(key pki.Key, issued *metapb.IssuedCertificate) error {
	c, err := pki.NewCredentials(key, issued.GetCertificate(), issued.GetTrust())
	if err != nil {
		return err
	}
	s.setPlainNBD(issued.GetTrust().GetPlainNbd())
	if held := s.held(); held != nil && same(held, c) {
		return nil
	}
	return s.store(c)
}

// CreateJoinToken has an admin's client register a new join token, and returns it with its expiry.
// The secret does not leave this process.
func CreateJoinToken(ctx context.Context, admin metapb.MetadataClient, lifetime time.Duration) (pki.JoinToken, time.Time, error) {
	token := pki.NewJoinToken()
	r, err := admin.CreateJoinToken(ctx, &metapb.CreateJoinTokenRequest{Digest: token.Digest(), Lifetime: int64(lifetime)})
	if err != nil {
		return pki.JoinToken{}, time.Time{}, err
	}
	cas, err := pki.TrustedCAs(r.GetTrust())
	if err != nil {
		return pki.JoinToken{}, time.Time{}, err
	}
	token.Pin = pki.Fingerprint(cas[0].RawSubjectPublicKeyInfo)
	return token, time.Unix(0, r.GetExpiresAt()).UTC(), nil
}

const (
	minInterval = 250 * time.Millisecond
	maxInterval = 10 * time.Second
	// retryInterval is short, so that devices learn of plain NBD soon after an outage.
	retryInterval = time.Second
)

// Renew asks the cluster for its settings and, if one is due, for a new certificate. The client api
// must connect with this source. Renew confirms a certificate only after storing it, because the
// confirmation lets a rotation drop the old CA.
//
// ErrPermission: the credentials have expired or were refused. ErrReadOnly: they are due, but
// cannot be replaced.
func (s *Source) Renew(ctx context.Context, api metapb.MetadataClient) error {
	s.borrow(ctx)
	c, err := s.Current()
	if c == nil {
		return err
	}
	if unwritable := s.writable(); unwritable != nil || !Renewable(c) {
		r, err := s.ask(ctx, api, nil)
		if err == nil && Renewable(c) && outdated(c, r.GetTrust()) {
			return fmt.Errorf("%w: %s is due for renewal, but cannot be replaced (%v): run `gabion credentials renew PATH` on a writable copy",
				block.ErrReadOnly, s.describe(c), unwritable)
		}
		return err
	}
	r, err := s.ask(ctx, api, c.Leaf().Raw)
	if err != nil {
		return err
	}
	if len(r.GetCertificate()) == 0 { // a finished rotation changes only the CAs
		return s.accept(c.Key, &metapb.IssuedCertificate{Certificate: c.Leaf().Raw, Trust: r.GetTrust()})
	}
	if err := s.accept(c.Key, r); err != nil {
		return err
	}
	_, err = s.ask(ctx, api, r.GetCertificate())
	return err
}

// ask reports the stored certificate. Without one, the cluster only returns its settings.
func (s *Source) ask(ctx context.Context, api metapb.MetadataClient, stored []byte) (*metapb.IssuedCertificate, error) {
	r, err := api.RenewCredential(ctx, &metapb.RenewCredentialRequest{Certificate: stored})
	if err == nil {
		s.setPlainNBD(r.GetTrust().GetPlainNbd())
	}
	return r, err
}

// Renewable reports whether the cluster renews these credentials. A server signs its own
// certificates, and an external CA has its own procedure.
func Renewable(c *pki.Credentials) bool {
	return pki.Managed(c.Leaf()) && c.Identity.GetRole() != metapb.Identity_SERVER
}

func outdated(c *pki.Credentials, trust *metapb.Trust) bool {
	return pki.Due(c.Leaf(), time.Now()) || !bytes.Equal(c.CAs[0].Raw, trust.GetCa())
}

// replacement returns the remedy for expired credentials.
func replacement(c *pki.Credentials) string {
	switch {
	case Renewable(c):
		return fmt.Sprintf("create new credentials on a server, with `gabion credentials create %s --file FILE`", text.ShellWord(c.Identity.Text()))
	case pki.Managed(c.Leaf()):
		return "start that server, which renews it"
	}
	return "get a new one from the CA that issued it"
}

// Interval returns how long to wait between two calls of Renew. It leaves several attempts before
// a short-lived certificate expires.
func (s *Source) Interval() time.Duration {
	c := s.held()
	if c == nil || time.Now().After(c.Leaf().NotAfter) {
		return retryInterval
	}
	return min(max(time.Until(c.Leaf().NotAfter)/8, minInterval), maxInterval)
}

// Run calls Renew until ctx ends. It logs each new failure once.
func (s *Source) Run(ctx context.Context, api metapb.MetadataClient, log *slog.Logger) {
	failures := FailureLog{Log: log, Message: "cannot renew the credentials"}
	for ctx.Err() == nil {
		call, cancel := context.WithTimeout(ctx, apiclient.CallTimeout)
		err := s.Renew(call, api)
		cancel()
		failures.Note(ctx, err)
		delay := s.Interval()
		if apiclient.Transient(err) {
			delay = min(delay, retryInterval)
		}
		wait.Sleep(ctx, delay)
	}
}

// FailureLog logs the failures of a repeated task.
type FailureLog struct {
	Log     *slog.Logger
	Message string
	last    string
}

// Note logs a failure, unless it equals the previous outcome or ctx has ended.
func (l *FailureLog) Note(ctx context.Context, err error) {
	switch {
	case err == nil:
		l.last = ""
	case ctx.Err() == nil && err.Error() != l.last:
		l.last = err.Error()
		l.Log.Warn(l.Message, "err", err)
	}
}
