// Package tlstest provides TLS policies that tests can change. Certificates are self-signed, and
// their common name is a role that is taken on trust.
package tlstest

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"fmt"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
)

// The roles of the data plane.
const (
	Node   = "node"
	Server = "server"
)

// Mode says which connections a Policy makes and admits.
type Mode int

// The modes.
const (
	Off       Mode = iota // knows no TLS
	Preparing             // admits both kinds, and dials plain
	Optional              // admits both kinds, and dials TLS
	PlainNBD              // requires TLS, except of NBD clients
	Required              // admits only TLS
	Revoked               // admits no peer
)

// ErrRefused is the error for a connection that a Policy does not admit.
var ErrRefused = fmt.Errorf("%w: the test's policy refuses this peer", block.ErrPermission)

// Certificate returns a new certificate for localhost with the given common name.
func Certificate(name string) (tls.Certificate, error) {
	private, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return tls.Certificate{}, err
	}
	template := &x509.Certificate{Subject: pkix.Name{CommonName: name}, DNSNames: []string{"localhost"}, NotAfter: time.Now().Add(time.Hour)}
	der, err := x509.CreateCertificate(rand.Reader, template, template, private.Public(), private)
	return tls.Certificate{Certificate: [][]byte{der}, PrivateKey: private}, err
}

// Config returns a configuration for either side, with a certificate for the role.
func Config(tb testing.TB, role string) *tls.Config {
	certificate, err := Certificate(role)
	if err != nil {
		tb.Fatal(err)
	}
	return &tls.Config{Certificates: []tls.Certificate{certificate}, InsecureSkipVerify: true, ClientAuth: tls.RequestClientCert}
}

// Policy is the socket.Policy of one of a server's ports.
type Policy struct {
	config    *tls.Config
	setting   *atomic.Pointer[setting] // shared by the server's ports
	lastPlain Mode                     // the strictest mode that admits plain connections
	roles     []string
}

type setting struct {
	mode     Mode
	replaced chan struct{}
}

// New returns the policy of a port for other servers.
func New(tb testing.TB, mode Mode) *Policy {
	p := &Policy{Config(tb, Server), new(atomic.Pointer[setting]), Optional, []string{Server}}
	p.Set(mode)
	return p
}

// NBD returns the policy of the same server's port for NBD clients. It shares p's mode.
func (p *Policy) NBD() *Policy { return &Policy{p.config, p.setting, PlainNBD, []string{Node, Server}} }

// Set changes the mode.
func (p *Policy) Set(mode Mode) {
	if old := p.setting.Swap(&setting{mode, make(chan struct{})}); old != nil {
		close(old.replaced)
	}
}

// Changed implements socket.DialPolicy.
func (p *Policy) Changed() <-chan struct{} { return p.setting.Load().replaced }

// ClientTLS implements socket.DialPolicy.
func (p *Policy) ClientTLS() (*tls.Config, error) { return p.configFrom(Optional), nil }

// ServerTLS implements socket.Policy.
func (p *Policy) ServerTLS() *tls.Config { return p.configFrom(Preparing) }

func (p *Policy) configFrom(first Mode) *tls.Config {
	if p.setting.Load().mode < first {
		return nil
	}
	return p.config.Clone()
}

// Admit implements socket.Policy.
func (p *Policy) Admit(state *tls.ConnectionState) error {
	var problem string
	switch mode := p.setting.Load().mode; {
	case state == nil && mode <= p.lastPlain:
		return nil
	case state == nil:
		problem = "TLS is required"
	case len(state.PeerCertificates) == 0:
		problem = "no certificate"
	case mode == Revoked:
		problem = "revoked"
	case !slices.Contains(p.roles, state.PeerCertificates[0].Subject.CommonName):
		problem = "wrong role"
	default:
		return nil
	}
	return fmt.Errorf("%w: %s", ErrRefused, problem)
}
