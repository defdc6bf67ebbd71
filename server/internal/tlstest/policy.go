// Package tlstest provides a TLS policy that tests can change.
package tlstest

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/server/block"
)

// Mode says which connections a Policy makes and admits.
type Mode int

// The modes.
const (
	Off       Mode = iota // knows no TLS
	Preparing             // admits both kinds, and dials plain
	Optional              // admits both kinds, and dials TLS
	Required              // admits only TLS
	Revoked               // admits no peer
)

// ErrRefused is the verdict on a connection that the mode does not admit.
var ErrRefused = fmt.Errorf("%w: the test's policy refuses this peer", block.ErrPermission)

// Policy is a socket.Policy with a self-signed certificate.
type Policy struct {
	config *tls.Config

	mu      sync.Mutex
	mode    Mode
	changed chan struct{}
}

// New returns a Policy that trusts only itself and its peers.
func New(tb testing.TB, mode Mode) *Policy {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		tb.Fatal(err)
	}
	template := &x509.Certificate{DNSNames: []string{"test"}, NotAfter: time.Now().AddDate(1, 0, 0)}
	der, err := x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)
	if err != nil {
		tb.Fatal(err)
	}
	certificate, err := x509.ParseCertificate(der)
	if err != nil {
		tb.Fatal(err)
	}
	roots := x509.NewCertPool()
	roots.AddCert(certificate)
	return &Policy{mode: mode, changed: make(chan struct{}), config: &tls.Config{
		Certificates: []tls.Certificate{{Certificate: [][]byte{der}, PrivateKey: key}},
		RootCAs:      roots, ServerName: "test", ClientAuth: tls.RequestClientCert, SessionTicketsDisabled: true,
	}}
}

// Peer returns a Policy with the same certificate and its own mode.
func (p *Policy) Peer(mode Mode) *Policy {
	return &Policy{mode: mode, changed: make(chan struct{}), config: p.config}
}

// Set changes the mode.
func (p *Policy) Set(mode Mode) {
	p.mu.Lock()
	defer p.mu.Unlock()
	close(p.changed)
	p.mode, p.changed = mode, make(chan struct{})
}

// Changed implements socket.DialPolicy.
func (p *Policy) Changed() <-chan struct{} {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.changed
}

// ClientTLS implements socket.DialPolicy.
func (p *Policy) ClientTLS() (*tls.Config, error) { return p.configFrom(Optional), nil }

// ServerTLS implements socket.Policy.
func (p *Policy) ServerTLS() *tls.Config { return p.configFrom(Preparing) }

// Admit implements socket.Policy.
func (p *Policy) Admit(state *tls.ConnectionState) error {
	if p.reached(Revoked) || state == nil && p.reached(Required) {
		return ErrRefused
	}
	return nil
}

func (p *Policy) configFrom(mode Mode) *tls.Config {
	if !p.reached(mode) {
		return nil
	}
	return p.config.Clone()
}

func (p *Policy) reached(mode Mode) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.mode >= mode
}
