package kube

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/url"

	"github.com/gabion-storage/gabion/server/block"
)

// Node is what the driver looks at of a Node object, by its names in the API.
type Node struct {
	Metadata Metadata   `json:"metadata"`
	Spec     NodeSpec   `json:"spec"`
	Status   NodeStatus `json:"status"`
}

// Metadata identifies one version of an object.
type Metadata struct {
	Name            string            `json:"name"`
	UID             string            `json:"uid"`
	ResourceVersion string            `json:"resourceVersion"`
	Labels          map[string]string `json:"labels"`
	Annotations     map[string]string `json:"annotations"`
}

// NodeSpec has a node's taints.
type NodeSpec struct {
	Taints []Taint `json:"taints"`
}

// Taint keeps pods away from a node.
type Taint struct {
	Key       string `json:"key"`
	Value     string `json:"value,omitempty"`
	Effect    string `json:"effect"`
	TimeAdded string `json:"timeAdded,omitempty"`
}

// NodeStatus is what the kubelet and the controllers say of a node.
type NodeStatus struct {
	Conditions []Condition `json:"conditions"`
	// VolumesInUse are the names of the attachable volumes that the kubelet has, VolumesAttached of those that the node was given.
	VolumesInUse    []string         `json:"volumesInUse"`
	VolumesAttached []AttachedVolume `json:"volumesAttached"`
}

// Attached are the names of the volumes that a node was given.
func (s NodeStatus) Attached() (names []string) {
	for _, v := range s.VolumesAttached {
		names = append(names, v.Name)
	}
	return names
}

// What the status of a condition may be.
const (
	True    = "True"
	Unknown = "Unknown" // of Ready: the kubelet has not reported for a while
)

// Ready is the condition of that name, the zero one for a node that never had it.
func (n Node) Ready() Condition {
	for _, c := range n.Status.Conditions {
		if c.Type == "Ready" {
			return c
		}
	}
	return Condition{}
}

// Condition is one statement about a node. Its status is True, False or Unknown.
type Condition struct {
	Type               string `json:"type"`
	Status             string `json:"status"`
	LastTransitionTime string `json:"lastTransitionTime"`
}

// AttachedVolume is one that a node was given.
type AttachedVolume struct {
	Name string `json:"name"`
}

// Node returns the Node object of that name.
func (c *Client) Node(ctx context.Context, name string) (n Node, err error) {
	err = c.do(ctx, request{method: http.MethodGet, path: []string{"api", "v1", "nodes", name}}, &n)
	return n, err
}

// Nodes returns all Node objects. They may be a little old: the API server answers from its cache.
func (c *Client) Nodes(ctx context.Context) ([]Node, error) {
	var list struct{ Items []Node }
	err := c.do(ctx, request{method: http.MethodGet, path: []string{"api", "v1", "nodes"}, query: url.Values{"resourceVersion": {"0"}}}, &list)
	return list.Items, err
}

// Amend gives a node these taints, and an annotation this value; "" removes it.
// ErrStale: the node changed since it was read.
func (c *Client) Amend(ctx context.Context, n Node, taints []Taint, annotation, value string) error {
	set := map[string]any{annotation: value}
	if value == "" {
		set[annotation] = nil
	}
	err := c.do(ctx, request{
		method: http.MethodPatch, path: []string{"api", "v1", "nodes", n.Metadata.Name}, media: "application/merge-patch+json",
		body: map[string]any{
			"metadata": map[string]any{"resourceVersion": n.Metadata.ResourceVersion, "annotations": set},
			"spec":     map[string]any{"taints": taints},
		},
	}, nil)
	if err != nil {
		return fmt.Errorf("node %q: %w", n.Metadata.Name, err)
	}
	return nil
}

// Label returns the value of a label of a Node object. A node that lacks it is
// ErrPrecondition, with the command that gives it one.
func (c *Client) Label(ctx context.Context, node, key string) (string, error) {
	n, err := c.Node(ctx, node)
	switch {
	case errors.Is(err, block.ErrNotFound):
		return "", fmt.Errorf("%w: Kubernetes has no node %q: --node must be a name that `kubectl get nodes` lists", block.ErrNotFound, node)
	case err != nil:
		return "", fmt.Errorf("label %s of node %q: %w", key, node, err)
	case n.Metadata.Labels[key] == "":
		return "", fmt.Errorf("%w: node %q has no label %s to name its rack: run kubectl label node %s %s=RACK", block.ErrPrecondition, node, key, node, key)
	}
	return n.Metadata.Labels[key], nil
}
