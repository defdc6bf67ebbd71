package kubetrust

import (
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"log/slog"
	"maps"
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
