package cluster

import (
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"os"
	"path/filepath"
	"strings"
)

// Credentials is the path of a credentials file of the cluster CA. It is a socket.DialPolicy that
// reads the file for each connection.
type Credentials string

// ClientTLS implements socket.DialPolicy.
func (c Credentials) ClientTLS() (*tls.Config, error) {
	text, err := os.ReadFile(string(c))
	if err != nil {
		return nil, err
	}
	chain, rest, _ := bytes.Cut(text, []byte("-----BEGIN PRIVATE KEY-----"))
	pair, err := tls.X509KeyPair(chain, text)
	cas := x509.NewCertPool()
	cas.AppendCertsFromPEM(rest)
	return &tls.Config{MinVersion: tls.VersionTLS13, ServerName: "cluster.gabion.internal", RootCAs: cas, Certificates: []tls.Certificate{pair}}, err
}

// Changed implements socket.DialPolicy.
func (Credentials) Changed() <-chan struct{} { return nil }

// Credentials returns the server's own credentials.
func (s *Server) Credentials() Credentials {
	return Credentials(filepath.Join(s.data(), "tls", "credentials.pem"))
}

// CreateToken returns a join token for the server's cluster; flags are added to the command.
func (s *Server) CreateToken(ctx context.Context, flags ...string) (string, error) {
	out, err := s.CLI(ctx, append([]string{"token", "create"}, flags...)...)
	return strings.TrimSpace(out), err
}
