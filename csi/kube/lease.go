package kube

import (
	"context"
	"net/http"
)

// Lease is a Kubernetes Lease, with which one of several processes claims a task.
type Lease struct {
	Metadata Metadata `json:"metadata"`
	Spec     struct {
		Holder    string `json:"holderIdentity"`
		Seconds   int    `json:"leaseDurationSeconds"`
		RenewTime string `json:"renewTime"` // RFC 3339, with microseconds
	} `json:"spec"`
}

// Lease returns the current version of a lease.
func (c *Client) Lease(ctx context.Context, namespace, name string) (Lease, error) {
	return get[Lease](ctx, c, append(leasesPath(namespace), name)...)
}

// StoreLease creates a lease that has no version, or else replaces it. It returns ErrExists or
// ErrStale if another process was first.
func (c *Client) StoreLease(ctx context.Context, namespace string, l Lease) error {
	r := request{method: http.MethodPost, path: leasesPath(namespace), body: l}
	if l.Metadata.ResourceVersion != "" {
		r.method, r.path = http.MethodPut, append(r.path, l.Metadata.Name)
	}
	return c.do(ctx, r, nil)
}

func leasesPath(namespace string) []string {
	return []string{"apis", "coordination.k8s.io", "v1", "namespaces", namespace, "leases"}
}
