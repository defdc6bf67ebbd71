package client

import (
	"cmp"
	"fmt"
	"net"
	"net/url"
	"strconv"
	"strings"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/socket"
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
