package tlstest

import (
	"crypto/tls"
	"fmt"
	"sync/atomic"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// IdentitySettings are the state of an IdentityPolicy.
type IdentitySettings struct {
	Mode    metapb.TLSMode
	Own     string // ROLE:NAME of the certificate; empty: none
	Revoked string // ROLE:NAME of a peer to refuse
}

// IdentityPolicy is the socket.Policy of the metadata and Raft ports, and a access.Authenticator.
// A certificate's common name is a whole identity.
type IdentityPolicy struct{ current atomic.Pointer[version] }

type version struct {
	IdentitySettings
	replaced chan struct{}
}

// NewIdentityPolicy returns a policy with a certificate for own.
func NewIdentityPolicy(mode metapb.TLSMode, own string) *IdentityPolicy {
	p := new(IdentityPolicy)
	p.current.Store(&version{IdentitySettings{Mode: mode, Own: own}, make(chan struct{})})
	return p
}

// Change edits the settings.
func (p *IdentityPolicy) Change(edit func(*IdentitySettings)) {
	next := &version{p.current.Load().IdentitySettings, make(chan struct{})}
	edit(&next.IdentitySettings)
	close(p.current.Swap(next).replaced)
}

// Changed implements socket.DialPolicy.
func (p *IdentityPolicy) Changed() <-chan struct{} { return p.current.Load().replaced }

// Mode implements access.Authenticator.
func (p *IdentityPolicy) Mode() metapb.TLSMode { return p.current.Load().Mode }

// ClientTLS implements socket.DialPolicy.
func (p *IdentityPolicy) ClientTLS() (*tls.Config, error) {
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
func (p *IdentityPolicy) ServerTLS() *tls.Config {
	if p.Mode() == metapb.TLSMode_TLS_OFF {
		return nil
	}
	return &tls.Config{
		ClientAuth:     tls.RequestClientCert,
		GetCertificate: func(*tls.ClientHelloInfo) (*tls.Certificate, error) { return p.certificate() },
	}
}

// Admit implements socket.Policy. It refuses only the revoked identity.
func (p *IdentityPolicy) Admit(state *tls.ConnectionState) error {
	_, err := p.Identify(state)
	return err
}

// Identify implements access.Authenticator.
func (p *IdentityPolicy) Identify(state *tls.ConnectionState) (*metapb.Identity, error) {
	if state == nil || len(state.PeerCertificates) == 0 {
		return nil, nil
	}
	name := state.PeerCertificates[0].Subject.CommonName
	if name == p.current.Load().Revoked {
		return nil, fmt.Errorf("%w: %s was revoked", block.ErrPermission, name)
	}
	return metapb.ParseIdentity(name)
}

func (p *IdentityPolicy) certificate() (*tls.Certificate, error) {
	own := p.current.Load().Own
	if own == "" {
		return new(tls.Certificate), nil
	}
	certificate, err := Certificate(own)
	return &certificate, err
}
