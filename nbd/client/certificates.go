package client

import (
	"cmp"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io/fs"
	"net/url"
	"os"
	"path/filepath"
	"strings"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/socket"
	"github.com/gabion-storage/gabion/internal/text"
)

// certificates is the policy of an nbds URI: a directory in the layout of libnbd and qemu, and the
// name that the server's certificate must have. Every connection reads the files again.
type certificates struct{ dir, hostname string }

// policyOf returns the policy that a URI asks for, or nil for a plain one. It refuses a TLS
// parameter that would have no effect.
func policyOf(u *url.URL) (socket.DialPolicy, error) {
	query, secured := u.Query(), strings.HasPrefix(u.Scheme, "nbds")
	for key := range query {
		switch {
		case !strings.HasPrefix(key, "tls-"):
		case !secured:
			return nil, fmt.Errorf("%w: the URI has TLS parameters, so its scheme must be nbds", block.ErrInvalid)
		case key != "tls-certificates" && key != "tls-hostname":
			return nil, fmt.Errorf("%w: TLS parameters other than tls-certificates and tls-hostname", block.ErrUnsupported)
		}
	}
	if !secured {
		return nil, nil
	}
	return certificates{query.Get("tls-certificates"), cmp.Or(query.Get("tls-hostname"), u.Hostname(), "localhost")}, nil
}

// Changed implements socket.DialPolicy. The answer is always TLS.
func (certificates) Changed() <-chan struct{} { return nil }

// ClientTLS implements socket.DialPolicy.
func (c certificates) ClientTLS() (*tls.Config, error) {
	if c.dir == "" {
		return nil, errors.New("the nbds URI names no certificates: add ?tls-certificates=DIRECTORY")
	}
	file := filepath.Join(c.dir, "ca-cert.pem")
	cas, err := readPEM(file)
	if err != nil {
		return nil, err
	}
	config := &tls.Config{
		MinVersion: tls.VersionTLS13, ServerName: c.hostname, RootCAs: x509.NewCertPool(),
		GetClientCertificate: c.own,
	}
	if !config.RootCAs.AppendCertsFromPEM(cas) {
		return nil, fmt.Errorf("%s holds no certificate in PEM form", file)
	}
	return config, nil
}

// own returns the client's certificate, which is optional.
func (c certificates) own(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
	file := filepath.Join(c.dir, "client-cert.pem")
	chain, err := readPEM(file)
	if errors.Is(err, fs.ErrNotExist) {
		return &tls.Certificate{}, nil
	}
	key, keyErr := readPEM(filepath.Join(c.dir, "client-key.pem"))
	pair, pairErr := tls.X509KeyPair(chain, key)
	if err := cmp.Or(err, keyErr, pairErr); err != nil {
		return nil, fmt.Errorf("%s: %w", file, err)
	}
	return &pair, nil
}

// readPEM reads a file that an editor may have saved with a byte order mark, or in UTF-16.
func readPEM(file string) ([]byte, error) {
	content, err := os.ReadFile(file)
	return []byte(text.Normalize(content)), err
}
