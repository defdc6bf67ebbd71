// Package credentials keeps a client's credentials current: it reloads, renews and stores them.
// raft/security/trust/DESIGN.md describes the protocol.
package credentials

import (
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/socket"
	"github.com/gabion-storage/gabion/raft/security/pki"
	"github.com/gabion-storage/gabion/raft/security/trust"
)

// Source is a client's live credentials, and the socket.DialPolicy of its metadata connections. It
// is safe for concurrent use.
type Source struct {
	path    string         // "": not stored by this process
	servers []string       // if set, connections are plain until a local one of them has credentials
	guessed netip.AddrPort // see CheckOwnerOf

	storage  sync.Mutex // spans file access, so that a reload cannot undo a renewal
	borrowed string     // the file of that local server, which renews it

	mu       sync.Mutex
	current  *pki.Credentials // never becomes nil again
	plainNBD bool
	changed  chan struct{}
}

// At returns the source of a file or directory that need not exist yet. It allows no connection
// until it has credentials. With an empty path it keeps them only in memory.
func At(path string) *Source {
	return &Source{path: path, changed: make(chan struct{})}
}

// openExisting is At for credentials that must exist. They may have expired.
func openExisting(path string) (*Source, error) {
	s := At(path)
	return s, s.reload()
}

// Path returns where the source stores its credentials, or "".
func (s *Source) Path() string { return s.path }

// Current reloads the credentials. If that fails, as in the middle of a replacement, it uses the
// previous ones. It returns ErrPermission if they have expired, and nil if connections are plain.
func (s *Source) Current() (*pki.Credentials, error) {
	err := s.reload()
	c := s.held()
	switch {
	case c == nil && err == nil && len(s.servers) == 0:
		return nil, fmt.Errorf("%w: this client has no credentials yet", block.ErrUnavailable)
	case c == nil && err == nil && s.guessed.IsValid():
		return nil, trust.CheckOwner(s.guessed)
	case c == nil:
		return nil, err
	case time.Now().After(c.Leaf().NotAfter):
		return nil, fmt.Errorf("%w: %s expired at %s: %s", block.ErrPermission, s.describe(c), c.Leaf().NotAfter.Format(time.RFC3339), replacement(c))
	}
	return c, nil
}

// Empty reports whether the source has never had credentials.
func (s *Source) Empty() bool { return s.held() == nil }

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

// PlainNBD reports whether the cluster allowed plain NBD in its latest answer to Renew, Enroll or
// Issue. These answers arrive over TLS.
func (s *Source) PlainNBD() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.plainNBD
}

// ForNBD returns the policy of NBD connections: that of metadata, unless PlainNBD is true.
func ForNBD(metadata socket.PlainNBDPolicy) socket.PlainNBDPolicy { return nbdPolicy{metadata} }

type nbdPolicy struct{ socket.PlainNBDPolicy }

func (p nbdPolicy) ClientTLS() (*tls.Config, error) {
	if p.PlainNBD() {
		return nil, nil
	}
	return p.PlainNBDPolicy.ClientTLS()
}

func (s *Source) reload() error {
	s.storage.Lock()
	defer s.storage.Unlock()
	c, err := s.read()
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
