package kube

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"strings"

	"github.com/gabion-storage/gabion/internal/block"
)

// accountDir holds a pod's ServiceAccount credentials.
const accountDir = "/var/run/secrets/kubernetes.io/serviceaccount"

// Connect returns a client configured from a kubeconfig file or, given "", from the pod's
// ServiceAccount. It sends no request.
func Connect(kubeconfig string) (*Client, error) {
	if kubeconfig != "" {
		return fromFile(kubeconfig)
	}
	return inPod(accountDir, os.Getenv("KUBERNETES_SERVICE_HOST"), os.Getenv("KUBERNETES_SERVICE_PORT"))
}

func inPod(dir, host, port string) (*Client, error) {
	if host == "" || port == "" {
		return nil, fmt.Errorf("%w: this process is not in a Kubernetes pod: specify the API server with --kubeconfig FILE", block.ErrPrecondition)
	}
	ca, err := os.ReadFile(filepath.Join(dir, "ca.crt"))
	if err != nil {
		return nil, fmt.Errorf("%w: the pod's ServiceAccount: %w: is automountServiceAccountToken off?", block.ErrPrecondition, err)
	}
	a := access{server: "https://" + net.JoinHostPort(host, port), ca: ca, tokenFile: filepath.Join(dir, "token")}
	return a.client()
}

// access holds an API server's address and credentials.
type access struct {
	server     string // URL
	serverName string // name in the certificate, if it differs from the URL's host
	ca         []byte // PEM; empty selects the system roots
	skipVerify bool
	identity   []tls.Certificate // the client's, if it has one
	token      string
	tokenFile  string // read for each call
	useProxy   bool   // follow HTTPS_PROXY and NO_PROXY, as kubectl does with a kubeconfig
}

func (a access) client() (*Client, error) {
	base, ok := serverURL(a.server)
	if !ok {
		return nil, fmt.Errorf("%w: the Kubernetes API server %.200q: expected a URL such as https://10.0.0.1:6443", block.ErrInvalid, a.server)
	}
	config := &tls.Config{MinVersion: tls.VersionTLS12, ServerName: a.serverName, InsecureSkipVerify: a.skipVerify, Certificates: a.identity}
	if len(a.ca) > 0 {
		config.RootCAs = x509.NewCertPool()
		if !config.RootCAs.AppendCertsFromPEM(a.ca) {
			return nil, fmt.Errorf("%w: the certificate authority of the Kubernetes API is not PEM", block.ErrInvalid)
		}
	}
	transport := http.DefaultTransport.(*http.Transport).Clone()
	transport.TLSClientConfig = config
	if !a.useProxy {
		transport.Proxy = nil
	}
	// With HTTP/1, a timeout closes the connection. HTTP/2 would reuse the dead one.
	transport.ForceAttemptHTTP2 = false
	return &Client{base: base, http: &http.Client{Transport: transport, CheckRedirect: stay}, token: a.bearer}, nil
}

func serverURL(text string) (*url.URL, bool) {
	u, err := url.Parse(text)
	return u, err == nil && u.Host != "" && (u.Scheme == "https" || u.Scheme == "http")
}

// withoutPath strips the file name from an error. A name from a kubeconfig may be a secret that
// was pasted into the wrong field.
func withoutPath(err error) error {
	if e, ok := errors.AsType[*os.PathError](err); ok {
		return e.Err
	}
	return err
}

// stay disables redirects, so that the token is sent to no other server.
func stay(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }

func (a access) bearer() (string, error) {
	if a.tokenFile == "" {
		return a.token, nil
	}
	b, err := os.ReadFile(a.tokenFile)
	if err == nil && len(b) == 0 {
		err = errors.New("it is empty")
	}
	if err != nil {
		return "", fmt.Errorf("%w: the token file for the Kubernetes API: %w", block.ErrUnavailable, withoutPath(err))
	}
	return strings.TrimSpace(string(b)), nil
}
