package credentials

import (
	"context"
	"fmt"
	"net/netip"
	"os"
	"os/user"
	"path/filepath"
	"strconv"

	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/security/trust"
)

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
