// Package faketls is a TLS policy for tests. It believes the identity in any certificate.
package faketls

import (
	"crypto/ed25519"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"fmt"
	"sync/atomic"

	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

// Settings are the state of a Policy.
type Settings struct {
	Mode    metapb.TLSMode
	Own     string // ROLE:NAME of the certificate; empty: none
	Revoked string // ROLE:NAME of a peer to refuse
}

// Policy implements socket.Policy and service.Authenticator.
type Policy struct{ current atomic.Pointer[version] }

type version struct {
	Settings
	replaced chan struct{}
}

// New returns a policy with a certificate for own.
func New(mode metapb.TLSMode, own string) *Policy {
	p := new(Policy)
	p.current.Store(&version{Settings{Mode: mode, Own: own}, make(chan struct{})})
	return p
}

// Change edits the settings.
func (p *Policy) Change(edit func(*Settings)) {
	next := &version{p.current.Load().Settings, make(chan struct{})}
	edit(&next.Settings)
	close(p.current.Swap(next).replaced)
}

// Changed implements socket.DialPolicy.
func (p *Policy) Changed() <-chan struct{} { return p.current.Load().replaced }

// Mode implements service.Authenticator.
func (p *Policy) Mode() metapb.TLSMode { return p.current.Load().Mode }

// ClientTLS implements socket.DialPolicy.
func (p *Policy) ClientTLS() (*tls.Config, error) {
	if p.Mode() < metapb.TLSMode_TLS_OPTIONAL {
		return nil, nil
	}
	return &tls.Config{
		InsecureSkipVerify:   true,
		VerifyConnection:     func(s tls.ConnectionState) error { return p.Admit(&s) },
		GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return p.certificate() },
	}, nil
}

// ServerTLS implements socket.Policy.
func (p *Policy) ServerTLS() *tls.Config {
	if p.Mode() == metapb.TLSMode_TLS_OFF {
		return nil
	}
	return &tls.Config{
		ClientAuth:     tls.RequestClientCert,
		GetCertificate: func(*tls.ClientHelloInfo) (*tls.Certificate, error) { return p.certificate() },
	}
}

// Admit implements socket.Policy. It refuses only the revoked identity.
func (p *Policy) Admit(state *tls.ConnectionState) error {
	_, err := p.Identify(state)
	return err
}

// Identify implements service.Authenticator.
func (p *Policy) Identify(state *tls.ConnectionState) (*metapb.Identity, error) {
	if state == nil || len(state.PeerCertificates) == 0 {
		return nil, nil
	}
	name := state.PeerCertificates[0].Subject.CommonName
	if name == p.current.Load().Revoked {
		return nil, fmt.Errorf("%w: %s was revoked", block.ErrPermission, name)
	}
	return metapb.ParseIdentity(name)
}

func (p *Policy) certificate() (*tls.Certificate, error) {
	own := p.current.Load().Own
	if own == "" {
		return new(tls.Certificate), nil
	}
	key := ed25519.NewKeyFromSeed(make([]byte, ed25519.SeedSize))
	template := &x509.Certificate{Subject: pkix.Name{CommonName: own}}
	der, err := x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)
	return &tls.Certificate{Certificate: [][]byte{der}, PrivateKey: key}, err
}
