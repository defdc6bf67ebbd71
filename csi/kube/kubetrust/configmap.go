package kubetrust

import (
	"context"
	"errors"
	"fmt"
	"maps"

	"github.com/gabion-storage/gabion/csi/kube"
	"github.com/gabion-storage/gabion/internal/block"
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
