// Package kubetrust lets Kubernetes introduce servers and plugins to each other. A ConfigMap tells
// pods the cluster's TLS mode and CA, and a ServiceAccount token tells the servers who a pod is.
// DESIGN.md has the rules.
package kubetrust

import (
	"errors"
	"fmt"
	"regexp"
	"strings"

	"github.com/gabion-storage/gabion/csi/kube"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/security/pki"
)

// Release names an installation of the chart. It is a flag value; the zero value means none.
type Release struct {
	namespace string
	name      string // the prefix of the chart's objects
}

var releaseSyntax = regexp.MustCompile(`^([a-z0-9][a-z0-9-]{0,62})/([a-z0-9][a-z0-9.-]{0,199})$`)

// Set parses NAMESPACE/NAME.
func (r *Release) Set(text string) error {
	parts := releaseSyntax.FindStringSubmatch(text)
	if parts == nil {
		return errors.New("must be NAMESPACE/NAME, such as gabion/gabion")
	}
	r.namespace, r.name = parts[1], parts[2]
	return nil
}

func (r Release) String() string { return strings.TrimPrefix(r.namespace+"/"+r.name, "/") }

// Type implements pflag.Value.
func (Release) Type() string { return "string" }

// Options are the options that servers and plugins share.
type Options struct {
	Release   Release
	TokenFile string
}

// Enabled reports whether the options name a release.
func (o Options) Enabled() bool { return o.Release != Release{} }

// Token returns the pod's current token for enrollment. The kubelet replaces it regularly.
func (o Options) Token() (string, error) {
	text, err := pki.ReadFile(o.TokenFile)
	if err != nil {
		return "", fmt.Errorf("--kube-token-file: %w", err)
	}
	token := strings.TrimSpace(string(text))
	if token == "" {
		return "", fmt.Errorf("%w: --kube-token-file %s is empty: it must hold a ServiceAccount token with the audience %s", block.ErrInvalid, o.TokenFile, audience)
	}
	return token, nil
}

// Client accesses the Kubernetes objects of a release. It is safe for concurrent use.
type Client struct {
	Release
	api *kube.Client
}

// Connect returns a client for a kubeconfig file or, given "", the pod's ServiceAccount. It sends
// no request.
func (r Release) Connect(kubeconfig string) (*Client, error) {
	api, err := kube.Connect(kubeconfig)
	if err != nil {
		return nil, fmt.Errorf("--kube-trust: %w", err)
	}
	return &Client{Release: r, api: api}, nil
}

// Close ends idle connections.
func (c *Client) Close() error { return c.api.Close() }
