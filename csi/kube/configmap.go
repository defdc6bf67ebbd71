package kube

import (
	"context"
	"net/http"
)

// ConfigMap holds the fields of a Kubernetes ConfigMap that Gabion uses.
type ConfigMap struct {
	Metadata Metadata          `json:"metadata"`
	Data     map[string]string `json:"data"`
}

// ConfigMap returns the current version of a ConfigMap.
func (c *Client) ConfigMap(ctx context.Context, namespace, name string) (m ConfigMap, err error) {
	err = c.do(ctx, request{method: http.MethodGet, path: namespaced(namespace, "configmaps", name)}, &m)
	return m, err
}

// PatchConfigMap sets the keys in m.Data and keeps all others. It returns ErrStale if the ConfigMap
// has changed since it was read.
func (c *Client) PatchConfigMap(ctx context.Context, namespace string, m ConfigMap) error {
	return c.do(ctx, request{
		method: http.MethodPatch, path: namespaced(namespace, "configmaps", m.Metadata.Name), media: "application/merge-patch+json",
		body: map[string]map[string]string{"metadata": {"resourceVersion": m.Metadata.ResourceVersion}, "data": m.Data},
	}, nil)
}

func namespaced(namespace, resource, name string) []string {
	return []string{"api", "v1", "namespaces", namespace, resource, name}
}
