// Package kubetrust lets Kubernetes introduce servers and plugins to each other. A ConfigMap tells
// pods the cluster's TLS mode and CA, and a ServiceAccount token tells the servers who a pod is.
// DESIGN.md has the rules.
package kubetrust

import (
	"cmp"
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/csi/kube"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/security/credentials"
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

func (r Release) configMap() string { return r.name + "-trust" }

// Read returns the record that the servers have published.
func (c *Client) Read(ctx context.Context) (Record, error) {
	m, err := c.get(ctx)
	if err != nil {
		return Record{}, err
	}
	if m.Data[keyCluster] == "" {
		return Record{}, c.named(fmt.Errorf("%w: no server has published the cluster's TLS mode yet: a member of the cluster must run with --kube-trust", block.ErrUnavailable))
	}
	r, err := parseRecord(m.Data)
	return r, c.named(err)
}

// Publish stores a record, unless the ConfigMap holds a newer one or belongs to another cluster.
func (c *Client) Publish(ctx context.Context, r Record) error {
	for {
		m, err := c.get(ctx)
		if err != nil {
			return err
		}
		old, invalid := parseRecord(m.Data)
		if old.Cluster != (block.ClusterID{}) && old.Cluster != r.Cluster {
			return c.named(fmt.Errorf(`%w: it describes cluster %s, but this server belongs to %s: if the former no longer exists, run kubectl -n %s patch configmap %s -p '{"data":null}'`,
				block.ErrPrecondition, old.Cluster, r.Cluster, c.namespace, c.configMap()))
		}
		m.Data = r.data()
		if old.Version > r.Version || invalid == nil && maps.Equal(old.data(), m.Data) {
			return nil
		}
		if err := c.api.PatchConfigMap(ctx, c.namespace, m); !errors.Is(err, block.ErrStale) {
			return c.named(err)
		}
	}
}

func (c *Client) get(ctx context.Context) (kube.ConfigMap, error) {
	m, err := c.api.ConfigMap(ctx, c.namespace, c.configMap())
	if errors.Is(err, block.ErrNotFound) {
		err = fmt.Errorf("%w: run kubectl -n %s create configmap %s", err, c.namespace, c.configMap())
	}
	return m, c.named(err)
}

// named adds the ConfigMap's name to an error, if there is one.
func (r Release) named(err error) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("ConfigMap %s/%s: %w", r.namespace, r.configMap(), err)
}

// The keys of the ConfigMap. The chart's start script reads keyCluster.
const (
	keyCluster = "cluster"
	keyVersion = "version"
	keyMode    = "mode"
	keyCAs     = "ca.crt"
)

// Record is the public part of a cluster's security state.
type Record struct {
	Cluster block.ClusterID
	Version uint64 // of the state
	Mode    metapb.TLSMode
	CAs     []*x509.Certificate // empty exactly if the mode is off
}

// newRecord describes a cluster. Its state is nil while TLS is off.
func newRecord(cluster block.ClusterID, state *metapb.Security) (r Record, err error) {
	trust := state.GetTrust()
	r = Record{Cluster: cluster, Version: state.GetVersion(), Mode: trust.GetMode()}
	if r.Mode != metapb.TLSMode_TLS_OFF {
		r.CAs, err = pki.TrustedCAs(trust)
	}
	return r, err
}

func (r Record) data() map[string]string {
	return map[string]string{
		keyCluster: r.Cluster.String(),
		keyVersion: strconv.FormatUint(r.Version, 10),
		keyMode:    r.Mode.Text(),
		keyCAs:     string(pki.EncodeCertificates(r.CAs)),
	}
}

// parseRecord is the inverse of data. It ignores unknown keys. With an error, it returns the fields
// that precede the invalid one.
func parseRecord(data map[string]string) (r Record, err error) {
	invalid := func(key string) error {
		return fmt.Errorf("%w: key %s has the invalid value %.40q", block.ErrCorrupt, key, data[key])
	}
	cluster, err := block.ParseUUID(data[keyCluster])
	if err != nil {
		return r, invalid(keyCluster)
	}
	r.Cluster.UUID = cluster
	version, err := strconv.ParseUint(data[keyVersion], 10, 64)
	if err != nil {
		return r, invalid(keyVersion)
	}
	r.Version = version
	mode, known := metapb.TLSMode_value["TLS_"+strings.ToUpper(data[keyMode])]
	if !known {
		return r, invalid(keyMode)
	}
	r.Mode = metapb.TLSMode(mode)
	if r.Mode == metapb.TLSMode_TLS_OFF {
		return r, nil
	}
	if r.CAs, err = pki.ParseCertificates([]byte(data[keyCAs])); err != nil {
		return r, invalid(keyCAs)
	}
	return r, nil
}

// The bounds of the interval at which a process reads the ConfigMap.
const (
	minPoll = time.Second
	maxPoll = 10 * time.Second
)

// Await waits until the servers have published a record.
func (c *Client) Await(ctx context.Context, log *slog.Logger) (Record, error) {
	failures := credentials.FailureLog{Log: log, Message: "cannot join the cluster yet; retrying"}
	for {
		r, err := c.Read(ctx)
		if err == nil || ctx.Err() != nil {
			return r, errors.Join(err, context.Cause(ctx))
		}
		failures.Note(ctx, err)
		wait.Sleep(ctx, minPoll)
	}
}

// State is a server's stored security state, which is available without a quorum.
type State interface {
	Stored() *metapb.Security // nil while TLS is off
	Changed() <-chan struct{}
}

// KeepPublished publishes every change of the state until ctx ends. It also restores a ConfigMap
// that was emptied or edited.
func (c *Client) KeepPublished(ctx context.Context, cluster block.ClusterID, state State, log *slog.Logger) {
	failures := credentials.FailureLog{Log: log, Message: "cannot publish the TLS mode, which new plugins and servers need; retrying"}
	for ctx.Err() == nil {
		changed := state.Changed()
		r, err := newRecord(cluster, state.Stored())
		if err == nil {
			err = c.Publish(ctx, r)
		}
		failures.Note(ctx, err)
		wait.Sleep(ctx, minPoll) // combines the changes of many enrollments
		wait.SleepOr(ctx, maxPoll-minPoll, changed)
	}
}

// audience makes an enrollment token useless elsewhere, and other tokens useless here.
const audience = "csi.gabion.dev"

// boundPod is the pod for which the kubelet requested a token.
type boundPod struct{ name, uid string }

// Review implements service.TokenReviewer. Each role has its own ServiceAccount. Servers and node
// plugins have the name of their pod's node; the controller and the page have that of their pod.
func (c *Client) Review(ctx context.Context, token string, id *metapb.Identity) error {
	component, perNode := id.GetRole().Text(), false
	switch id.GetRole() {
	case metapb.Identity_SERVER, metapb.Identity_NODE:
		perNode = true
	case metapb.Identity_CONTROLLER:
	case metapb.Identity_READ_ONLY:
		component = "ui"
	default:
		return refuse(id, "no ServiceAccount has that role")
	}
	pod, err := c.authenticate(ctx, token, id, component)
	switch {
	case err != nil:
		return err
	case perNode:
		return c.checkNode(ctx, pod, id)
	case id.GetName() != pod.name:
		return refuse(id, "it belongs to pod "+pod.name)
	}
	return nil
}

// authenticate checks that a token belongs to the ServiceAccount of a component.
func (c *Client) authenticate(ctx context.Context, token string, id *metapb.Identity, component string) (boundPod, error) {
	status, err := c.api.ReviewToken(ctx, token, audience)
	account := fmt.Sprintf("system:serviceaccount:%s:%s-%s", c.namespace, c.name, component)
	names, uids := status.User.Extra["authentication.kubernetes.io/pod-name"], status.User.Extra["authentication.kubernetes.io/pod-uid"]
	switch {
	case err != nil:
		return boundPod{}, undecided(err)
	case !status.Authenticated || !slices.Contains(status.Audiences, audience):
		return boundPod{}, refuse(id, fmt.Sprintf("Kubernetes does not accept it for the audience %s: %.300s", audience, cmp.Or(status.Error, "no reason given")))
	case status.User.Username != account:
		return boundPod{}, refuse(id, fmt.Sprintf("it belongs to %s, but the role needs %s", status.User.Username, account))
	case len(names) != 1 || len(uids) != 1:
		return boundPod{}, refuse(id, "it is not bound to a pod: use a projected token")
	}
	return boundPod{names[0], uids[0]}, nil
}

// checkNode reads the pod, because tokens name its node only from Kubernetes 1.30 on. It compares
// the UID, because a StatefulSet reuses names and the API server caches reviews.
func (c *Client) checkNode(ctx context.Context, bound boundPod, id *metapb.Identity) error {
	pod, err := c.api.Pod(ctx, c.namespace, bound.name)
	switch {
	case errors.Is(err, block.ErrNotFound), err == nil && pod.Metadata.UID != bound.uid:
		return refuse(id, fmt.Sprintf("its pod %s was deleted", bound.name))
	case err != nil:
		return undecided(err)
	case pod.Spec.NodeName == "" || pod.Spec.NodeName != id.GetName():
		return refuse(id, fmt.Sprintf("its pod %s runs on node %q", bound.name, pod.Spec.NodeName))
	}
	return nil
}

func refuse(id *metapb.Identity, reason string) error {
	return fmt.Errorf("%w: the ServiceAccount token is not valid for %s: %s", block.ErrPermission, id.Text(), reason)
}

// undecided hides the cause's sentinel: if the API server refuses this server, the caller is not at
// fault and should try again.
func undecided(cause error) error {
	return fmt.Errorf("%w: the server cannot review ServiceAccount tokens: %v", block.ErrUnavailable, cause)
}
