package kube

import "context"

// ConfigMap holds the fields of a Kubernetes ConfigMap that Gabion uses.
type ConfigMap struct {
	Metadata Metadata          `json:"metadata"`
	Data     map[string]string `json:"data"`
}

// ConfigMap returns the current version of a ConfigMap.
func (c *Client) ConfigMap(ctx context.Context, namespace, name string) (ConfigMap, error) {
	return get[ConfigMap](ctx, c, namespaced(namespace, "configmaps", name)...)
}

// PatchConfigMap sets the keys in m.Data and keeps all others. It returns ErrStale if the ConfigMap
// has changed since it was read.
func (c *Client) PatchConfigMap(ctx context.Context, namespace string, m ConfigMap) error {
	changes := fields{"metadata": fields{"resourceVersion": m.Metadata.ResourceVersion}, "data": m.Data}
	return c.patch(ctx, changes, namespaced(namespace, "configmaps", m.Metadata.Name)...)
}
