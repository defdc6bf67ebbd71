// Package tlstest provides the policies of an NBD server under test. Certificates are self-signed,
// and their common name is a role that is taken on trust.
package tlstest

import (
	"crypto/ed25519"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"fmt"
	"log/slog"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/socket"
)

// The roles that may use NBD.
const (
	Node  = "node"
	Relay = "server"
)

// Mode says which connections a server accepts and makes.
type Mode int

// The modes.
const (
	Off       Mode = iota
	Preparing      // accepts both kinds, and dials plain
	Optional       // accepts both kinds, and dials TLS
	PlainNBD       // requires TLS of relays only
	Required
	Revoked // admits no peer
)

// Config returns a configuration for either side, with a certificate for localhost.
func Config(t testing.TB, role string) *tls.Config {
	public, private, err := ed25519.GenerateKey(nil)
	if err != nil {
		t.Fatal(err)
	}
	template := &x509.Certificate{Subject: pkix.Name{CommonName: role}, DNSNames: []string{"localhost"}, NotAfter: time.Now().Add(time.Hour)}
	der, err := x509.CreateCertificate(rand.Reader, template, template, public, private)
	if err != nil {
		t.Fatal(err)
	}
	return &tls.Config{
		Certificates:       []tls.Certificate{{Certificate: [][]byte{der}, PrivateKey: private}},
		InsecureSkipVerify: true, ClientAuth: tls.RequestClientCert, DynamicRecordSizingDisabled: true,
	}
}

// Server holds a server's guards, which are closed when the test ends.
type Server struct {
	Clients, Relays *socket.Guard

	config  *tls.Config
	setting atomic.Pointer[setting]
}

type setting struct {
	mode     Mode
	replaced chan struct{}
}

// NewServer returns guards in the given mode.
func NewServer(t testing.TB, mode Mode) *Server {
	s := &Server{config: Config(t, Relay)}
	s.Set(mode)
	guard := func(p policy) *socket.Guard {
		g := socket.NewGuard(p, slog.New(slog.DiscardHandler))
		t.Cleanup(g.Close)
		return g
	}
	s.Clients, s.Relays = guard(policy{s, PlainNBD, []string{Node, Relay}}), guard(policy{s, Optional, []string{Relay}})
	return s
}

// Set changes the mode.
func (s *Server) Set(mode Mode) {
	if old := s.setting.Swap(&setting{mode, make(chan struct{})}); old != nil {
		close(old.replaced)
	}
}

type policy struct {
	*Server
	lastPlain Mode
	roles     []string
}

func (p policy) Changed() <-chan struct{}        { return p.setting.Load().replaced }
func (p policy) ServerTLS() *tls.Config          { return p.from(Preparing) }
func (p policy) ClientTLS() (*tls.Config, error) { return p.from(Optional), nil }

func (p policy) from(first Mode) *tls.Config {
	if p.setting.Load().mode < first {
		return nil
	}
	return p.config.Clone()
}

func (p policy) Admit(state *tls.ConnectionState) error {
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
	return fmt.Errorf("%w: %s", block.ErrPermission, problem)
}
