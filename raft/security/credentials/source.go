// Package credentials keeps a client's credentials current: it reloads, renews and stores them.
// raft/security/trust/DESIGN.md describes the protocol.
package credentials

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"os/user"
	"path/filepath"
	"slices"
	"strconv"
	"sync"
	"time"

	"golang.org/x/sys/unix"
	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/socket"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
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

// read returns the stored credentials, or nil if there is nothing to read.
func (s *Source) read() (*pki.Credentials, error) {
	path := cmp.Or(s.path, s.borrowed)
	if path == "" || isStream(path) && s.held() != nil {
		return nil, nil
	}
	return pki.Load(path)
}

// isStream reports whether a path can be read only once, such as a pipe from a secret store.
func isStream(path string) bool {
	info, err := os.Stat(path)
	return err == nil && !info.IsDir() && !info.Mode().IsRegular()
}

// writable returns why the stored credentials cannot be replaced.
func (s *Source) writable() error {
	if s.path == "" {
		return nil
	}
	if isStream(s.path) {
		return errors.New("not a regular file")
	}
	path := resolve(s.path)
	if err := unix.Access(path, unix.W_OK); err != nil || isDir(path) {
		return err
	}
	return unix.Access(filepath.Dir(path), unix.W_OK)
}

// store makes credentials durable, and only then current.
func (s *Source) store(c *pki.Credentials) error {
	s.storage.Lock()
	defer s.storage.Unlock()
	if s.path != "" {
		if err := save(resolve(s.path), c); err != nil {
			return fmt.Errorf("%w: storing %s: %w", block.ErrIO, s.describe(c), err)
		}
	}
	s.hold(c)
	return nil
}

// save keeps the form of existing credentials. An empty directory gets the layout of NBD clients.
func save(path string, c *pki.Credentials) error {
	has := func(l pki.Layout) bool {
		_, err := os.Stat(filepath.Join(path, l.Chain))
		return err == nil
	}
	switch {
	case !isDir(path):
		return c.Save(path)
	case has(pki.CertManagerLayout) && !has(pki.NBDLayout):
		return pki.CertManagerLayout.Save(path, c)
	}
	return pki.NBDLayout.Save(path, c)
}

// resolve follows symbolic links, so that a renewal replaces their target.
func resolve(path string) string {
	if target, err := filepath.EvalSymlinks(path); err == nil {
		return target
	}
	return path
}

func isDir(path string) bool {
	info, err := os.Stat(path)
	return err == nil && info.IsDir()
}

// Find returns the first of: the credentials at path, those of a local server at one of the
// addresses, and the user's default file. Without any, connections are plain until such a server
// has credentials, which Renew checks.
func Find(ctx context.Context, path string, servers []string) (*Source, error) {
	if path != "" {
		return openExisting(path)
	}
	local, found := trust.Local(ctx, servers)
	s := At("")
	s.servers, s.borrowed = servers, local
	err := s.reload() // fails if that server runs in a container
	if file, exists := defaultFile(); exists && (!found || err != nil) {
		return openExisting(file)
	}
	if err != nil {
		err = fmt.Errorf("the local server's %w: pass --credentials", err)
	}
	return s, err
}

// CheckOwnerOf makes the source refuse plain connections while an untrusted user listens at an
// address of this machine. Call it before the first connection. The zero address checks nothing.
func (s *Source) CheckOwnerOf(address netip.AddrPort) { s.guessed = address }

// borrow looks for a local server's credentials, if the source is still without any.
func (s *Source) borrow(ctx context.Context) {
	if len(s.servers) == 0 || s.held() != nil {
		return
	}
	if path, _ := trust.Local(ctx, s.servers); path != "" {
		s.storage.Lock()
		defer s.storage.Unlock()
		s.borrowed = path
	}
}

// UserDir returns the directory of the user's credentials. It need not exist.
func UserDir() (string, error) {
	dir, err := os.UserConfigDir()
	return filepath.Join(dir, "gabion"), err
}

func defaultFile() (path string, exists bool) {
	dir, err := UserDir()
	if err != nil {
		return "", false
	}
	path = filepath.Join(dir, "credentials.pem")
	_, err = os.Lstat(path) // a broken link must not lead to plain connections
	return path, err == nil
}

// DialOptions returns the options of a metadata client. With a server's credentials the client
// calls as admin:USER@NODE, so that events name the user.
func (s *Source) DialOptions() []grpc.DialOption {
	options := []grpc.DialOption{client.WithTLS(s)}
	var node string
	switch c := s.held(); {
	case c != nil && c.Identity.GetRole() == metapb.Identity_SERVER:
		node = c.Identity.GetName()
	case len(s.servers) > 0: // it may borrow them later; servers ignore the name in plain calls
		node, _ = os.Hostname()
	default:
		return options
	}
	return append(options, client.OnBehalfOf(&metapb.Identity{Role: metapb.Identity_ADMIN, Name: userName() + "@" + node}))
}

// CommandOptions is DialOptions for apiclient.WithClient. It fails if the credentials are unusable.
func (s *Source) CommandOptions(context.Context) ([]grpc.DialOption, error) {
	_, err := s.Current()
	return s.DialOptions(), err
}

func userName() string {
	if u, err := user.Current(); err == nil {
		return u.Username
	}
	return strconv.Itoa(os.Getuid())
}
