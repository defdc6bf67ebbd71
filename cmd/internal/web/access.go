package web

import (
	"cmp"
	"crypto/rand"
	"crypto/sha256"
	"crypto/subtle"
	"crypto/tls"
	"fmt"
	"net"
	"net/http"
	"net/netip"
	"path/filepath"
	"strconv"
	"strings"
	"unicode/utf8"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/keytext"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/internal/socket"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/security/pki"
)

// Access says where the page is served, and what protects it.
type Access struct {
	Address      string // HOST:PORT; port 0 selects a free one
	PasswordFile string // "": only loopback, and the URL has a secret in place of a login
	TLSDir       string // has tls.crt and tls.key; "": plain HTTP
	PlainHTTP    bool   // the user accepts plain HTTP beyond loopback
}

// Listener is an address that Listen has opened. It carries its login, so that Serve cannot omit it.
type Listener struct {
	net.Listener
	URL          string
	passwordFile string
	secret       string // the start of every path; "" with a password file
}

// Listen checks the options and their files, and opens the address.
func Listen(a Access) (*Listener, error) {
	address, err := a.check()
	if err != nil {
		return nil, err
	}
	l, err := socket.Listen(address)
	if err != nil {
		return nil, fmt.Errorf("%w: %v: choose another port with --listen; port 0 selects a free one", block.ErrUnavailable, err)
	}
	scheme := "http"
	if a.TLSDir != "" {
		scheme, l = "https", tls.NewListener(l, &tls.Config{MinVersion: tls.VersionTLS12, GetCertificate: a.certificate})
	}
	secret := ""
	if a.PasswordFile == "" {
		secret = "/" + rand.Text()
	}
	return &Listener{Listener: l, URL: scheme + "://" + l.Addr().String() + secret + "/", passwordFile: a.PasswordFile, secret: secret}, nil
}

// check returns the address to open.
func (a Access) check() (string, error) {
	host, port, err := net.SplitHostPort(a.Address)
	if err == nil {
		_, err = strconv.ParseUint(port, 10, 16)
	}
	switch {
	case err != nil:
		return "", process.Usagef("--listen %.60q: want HOST:PORT, such as 127.0.0.1:7490", a.Address)
	case a.TLSDir != "" && a.PlainHTTP:
		return "", process.Usagef("--tls-dir and --plain-http exclude each other: remove one")
	case strings.EqualFold(host, "localhost"):
		host = "127.0.0.1" // whatever the resolver says
	case isLoopback(host):
	case a.PasswordFile == "":
		return "", process.Usagef("--listen %.60q: without --password-file the page has no login, so it listens only on loopback; "+
			"reach it from another machine with ssh -L or kubectl port-forward", a.Address)
	case a.TLSDir == "" && !a.PlainHTTP:
		return "", process.Usagef("--listen %.60q: the password would cross the network unencrypted: "+
			"add --tls-dir, or --plain-http behind a proxy that has TLS", a.Address)
	}
	if a.PasswordFile != "" {
		_, err = readPassword(a.PasswordFile)
	}
	if err == nil && a.TLSDir != "" {
		_, err = a.certificate(nil)
	}
	return net.JoinHostPort(host, port), err
}

// certificate reads the files for every handshake, so that a renewal needs no restart.
func (a Access) certificate(*tls.ClientHelloInfo) (*tls.Certificate, error) {
	names := pki.CertManagerLayout
	chain, errChain := pki.ReadFile(filepath.Join(a.TLSDir, names.Chain))
	key, errKey := pki.ReadFile(filepath.Join(a.TLSDir, names.Key))
	c, err := tls.X509KeyPair(chain, key)
	if err = cmp.Or(errChain, errKey, err); err != nil {
		return nil, fmt.Errorf("%w: --tls-dir %s needs a certificate in %s and its key in %s: %v", block.ErrInvalid, a.TLSDir, names.Chain, names.Key, err)
	}
	return &c, nil
}

// isLoopback reports whether host means this machine, whatever DNS says.
func isLoopback(host string) bool {
	ip, err := netip.ParseAddr(host)
	return strings.EqualFold(host, "localhost") || err == nil && ip.IsLoopback() && ip.Zone() == ""
}

// minPassword is the only defence against guessing. A limit on attempts would let anyone lock the
// page, because all users may share the address of a proxy.
const minPassword = 16 // characters

const maxPasswordFile = 1 << 20

// readPassword is called for every request, so that a new password applies at once.
func readPassword(file string) (string, error) {
	content, err := text.ReadBytes(file, maxPasswordFile)
	if err != nil {
		return "", fmt.Errorf("--password-file: %w: %w", block.ErrInvalid, err)
	}
	password, err := parsePassword(string(content))
	if err != nil {
		return "", fmt.Errorf("--password-file %s: %w", file, err)
	}
	return password, nil
}

// parsePassword accepts only what a user can type into a browser's prompt.
func parsePassword(content string) (string, error) {
	password := strings.TrimRight(content, "\r\n")
	var problem string
	switch invisible := keytext.Invisible(password); {
	case invisible != "":
		problem = "has " + invisible
	case !utf8.ValidString(password) || strings.ContainsFunc(password, func(r rune) bool { return r < ' ' }):
		problem = "is not one line of text"
	case utf8.RuneCountInString(password) < minPassword:
		problem = fmt.Sprintf("has fewer than %d characters", minPassword)
	default:
		return password, nil
	}
	return "", fmt.Errorf("%w: the password %s: create one with `openssl rand -base64 18`", block.ErrInvalid, problem)
}

// requireLogin passes on only requests with the password, under any user name.
func requireLogin(file string, next http.Handler) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		password, err := readPassword(file)
		_, given, _ := r.BasicAuth()
		want, got := sha256.Sum256([]byte(password)), sha256.Sum256([]byte(given)) // hides the length
		switch {
		case err != nil: // the cause would tell a stranger about the password
			http.Error(w, "the password file is unusable: restart `gabion ui` to see why", http.StatusServiceUnavailable)
		case r.URL.Path == "/healthz":
			fmt.Fprintln(w, "ok")
		case subtle.ConstantTimeCompare(want[:], got[:]) != 1:
			if !strings.HasPrefix(r.URL.Path, "/api/") { // or the browser would prompt at every poll
				w.Header().Set("WWW-Authenticate", `Basic realm="Gabion", charset="UTF-8"`)
			}
			http.Error(w, "this page needs its password, with any user name", http.StatusUnauthorized)
		default:
			next.ServeHTTP(w, r)
		}
	}
}

// requireSecret passes on only requests whose path starts with the secret, and removes it. A cookie
// would not do: browsers send it to every port of the host.
func requireSecret(secret string, next http.Handler) http.HandlerFunc {
	next, want := http.StripPrefix(secret, next), []byte(secret+"/")
	return func(w http.ResponseWriter, r *http.Request) {
		given := r.URL.Path[:min(len(r.URL.Path), len(want))]
		if subtle.ConstantTimeCompare([]byte(given), want) != 1 {
			http.Error(w, "open the whole address that `gabion ui` printed; it changes at every start", http.StatusForbidden)
			return
		}
		next.ServeHTTP(w, r)
	}
}
