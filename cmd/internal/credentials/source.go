// Package credentials keeps a client's credentials current: it reloads, renews and stores them.
// cmd/internal/trust/DESIGN.md describes the protocol.
package credentials

import (
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/cmd/internal/pki"
	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/socket"
)

// Source is a client's live credentials, and the socket.DialPolicy of its metadata connections. It
// is safe for concurrent use.
type Source struct {
	path          string // "": not stored by this process
	load          func() (*pki.Credentials, error)
	plainIfAbsent bool

	storage sync.Mutex // held while reading or writing, so that a reload cannot undo a renewal

	mu       sync.Mutex
	current  *pki.Credentials // never becomes nil again
	plainNBD bool
	changed  chan struct{}
}

// At returns the source of a file or directory that need not exist yet. It allows no connection
// until it has credentials. With an empty path it keeps them only in memory.
func At(path string) *Source {
	s := &Source{path: path, changed: make(chan struct{})}
	s.load = s.read
	return s
}

// Open is At for credentials that must exist. They may have expired.
func Open(path string) (*Source, error) {
	s := At(path)
	return s, s.reload()
}

// Follow returns the source of credentials that another process maintains, such as the local
// server. Connections are plain until load first returns credentials.
func Follow(load func() (*pki.Credentials, error)) *Source {
	return &Source{load: load, plainIfAbsent: true, changed: make(chan struct{})}
}

// Path returns where the source stores its credentials, or "".
func (s *Source) Path() string { return s.path }

// Current reloads the credentials. If that fails, as in the middle of a replacement, it uses the
// previous ones. It returns ErrPermission if they have expired, and nil if connections are plain.
func (s *Source) Current() (*pki.Credentials, error) {
	err := s.reload()
	c := s.held()
	switch {
	case c == nil && err == nil && !s.plainIfAbsent:
		return nil, fmt.Errorf("%w: this client has no credentials yet", block.ErrUnavailable)
	case c == nil:
		return nil, err
	case time.Now().After(c.Leaf().NotAfter):
		return nil, fmt.Errorf("%w: %s expired at %s: %s", block.ErrPermission, s.describe(c), c.Leaf().NotAfter.Format(time.RFC3339), replacement(c))
	}
	return c, nil
}

// ClientTLS implements socket.DialPolicy.
func (s *Source) ClientTLS() (*tls.Config, error) {
	c, err := s.Current()
	if c == nil {
		return nil, err
	}
	return c.ClientTLS(), nil
}

// Changed implements socket.DialPolicy.
func (s *Source) Changed() <-chan struct{} {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.changed
}

// NBD returns the policy of NBD connections. A source with credentials uses TLS, unless the cluster
// allowed plain NBD in its latest answer to Renew, Enroll or Issue.
func (s *Source) NBD() socket.DialPolicy { return nbdPolicy{s} }

type nbdPolicy struct{ *Source }

func (p nbdPolicy) ClientTLS() (*tls.Config, error) {
	p.mu.Lock()
	plain := p.plainNBD
	p.mu.Unlock()
	if plain {
		return nil, nil
	}
	return p.Source.ClientTLS()
}

func (s *Source) reload() error {
	s.storage.Lock()
	defer s.storage.Unlock()
	c, err := s.load()
	if c != nil {
		s.hold(c)
	}
	return err
}

func (s *Source) held() *pki.Credentials {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.current
}

func (s *Source) hold(c *pki.Credentials) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.current == nil || !same(s.current, c) {
		s.current = c
		s.announceLocked()
	}
}

func (s *Source) setPlainNBD(plain bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.plainNBD != plain {
		s.plainNBD = plain
		s.announceLocked()
	}
}

func (s *Source) announceLocked() {
	close(s.changed)
	s.changed = make(chan struct{})
}

func (s *Source) describe(c *pki.Credentials) string {
	text := "the certificate of " + c.Identity.Text()
	if s.path != "" {
		text += " in " + s.path
	}
	return text
}

func same(a, b *pki.Credentials) bool {
	equal := (*x509.Certificate).Equal
	return slices.EqualFunc(a.Chain, b.Chain, equal) && slices.EqualFunc(a.CAs, b.CAs, equal)
}
