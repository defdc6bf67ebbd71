package client

import (
	"cmp"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"net/url"
	"os"
	"path/filepath"
	"strconv"
	"strings"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/socket"
	"github.com/gabion-storage/gabion/internal/text"
)

// Target says where an export is.
type Target struct {
	Network string // "tcp" or "unix"
	Address string // host:port, or the socket's path
	Export  string // the export's name; what follows its first "/" is a secret

	// Relayed is set when a server forwards a client's session. The receiver serves or rejects it,
	// and never relays it again. Client is the IP address of the client's host; empty means the
	// connection's own address.
	Relayed bool
	Client  string
	// Attempt, if not zero, asks for a relayed session that can be resumed; see Export.Served.
	Attempt block.Attempt
	// Patient promises that requests of this numbered session are resent only in a newer session.
	// The server then sets no deadline for them.
	Patient bool

	// TLS decides for each connection whether it uses STARTTLS. Nil means never. A TLS connection
	// fails after 352 GiB in one direction, the limit of its keys. Follow then reconnects.
	TLS socket.DialPolicy
}

// ParseURI reads nbd://host[:port]/export and nbd+unix:///export?socket=path. The schemes nbds and
// nbds+unix set Target.TLS from the parameters tls-certificates and tls-hostname, as libnbd does.
// An error does not repeat the URI, because it carries a token.
func ParseURI(uri string) (Target, error) {
	u, err := url.Parse(uri)
	if err != nil { // do not wrap err: it quotes the URI
		return Target{}, fmt.Errorf("%w: not a URI; expected nbd://host:port/export or nbd+unix:///export?socket=path", block.ErrInvalid)
	}
	policy, err := policyOf(u)
	if err != nil {
		return Target{}, err
	}
	export := strings.TrimPrefix(u.Path, "/")
	switch u.Scheme {
	case "nbd", "nbds":
		if u.Hostname() == "" {
			return Target{}, fmt.Errorf("%w: the URI names no host", block.ErrInvalid)
		}
		port := cmp.Or(u.Port(), "10809")
		return Target{Network: "tcp", Address: net.JoinHostPort(u.Hostname(), port), Export: export, TLS: policy}, nil
	case "nbd+unix", "nbds+unix":
		path := u.Query().Get("socket")
		if path == "" || u.Host != "" {
			return Target{}, fmt.Errorf("%w: an nbd+unix URI must have ?socket=path and no host", block.ErrInvalid)
		}
		return Target{Network: "unix", Address: path, Export: export, TLS: policy}, nil
	}
	return Target{}, fmt.Errorf("%w: the URI's scheme must be nbd, nbds, nbd+unix or nbds+unix", block.ErrInvalid)
}

// String names the target without the secret part of its export.
func (t Target) String() string {
	return fmt.Sprintf("%s at %s", t.public(), t.Address)
}

func (t Target) public() string {
	if name, _, secret := strings.Cut(t.Export, "/"); secret {
		return name + "/…"
	}
	return t.Export
}

// redact takes the secret part of the export's name out of a text that a server sent.
func (t Target) redact(text string) string {
	if _, secret, ok := strings.Cut(t.Export, "/"); ok {
		for part := range strings.SplitSeq(secret, "/") {
			if len(part) >= 8 {
				text = strings.ReplaceAll(text, part, "…")
			}
		}
	}
	return text
}

// later is the target with a session number that is n higher, if it has one.
func (t Target) later(n int) Target {
	parts := strings.Split(t.Export, "/")
	if len(parts) != 4 {
		return t
	}
	number, err := strconv.ParseUint(parts[3], 10, 64)
	if err != nil {
		return t
	}
	parts[3] = strconv.FormatUint(number+uint64(n), 10)
	t.Export = strings.Join(parts, "/")
	return t
}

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
