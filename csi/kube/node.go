package kube

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/url"

	"github.com/gabion-storage/gabion/internal/block"
)

// Node holds the fields of a Kubernetes Node object that the driver uses.
type Node struct {
	Metadata Metadata   `json:"metadata"`
	Spec     NodeSpec   `json:"spec"`
	Status   NodeStatus `json:"status"`
}

// Reference returns the node's identity.
func (n Node) Reference() Reference {
	return Reference{Kind: "Node", APIVersion: "v1", Name: n.Metadata.Name, UID: n.Metadata.UID}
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

// NodeStatus is a node's state as reported by the kubelet and the controllers.
type NodeStatus struct {
	Conditions []Condition `json:"conditions"`
	// VolumesInUse names the attachable volumes that the kubelet uses. VolumesAttached lists those
	// attached to the node.
	VolumesInUse    []string         `json:"volumesInUse"`
	VolumesAttached []AttachedVolume `json:"volumesAttached"`
}

// Attached returns the names of the volumes attached to the node.
func (s NodeStatus) Attached() (names []string) {
	for _, v := range s.VolumesAttached {
		names = append(names, v.Name)
	}
	return names
}

// Values of a condition's status.
const (
	True    = "True"
	Unknown = "Unknown" // of Ready: the kubelet has not reported for a while
)

// Ready returns the node's Ready condition, or the zero value if it has none.
func (n Node) Ready() Condition { return condition(n.Status.Conditions, "Ready") }

func condition(all []Condition, kind string) Condition {
	for _, c := range all {
		if c.Type == kind {
			return c
		}
	}
	return Condition{}
}

// Condition is one statement about a node or a pod. Its status is True, False or Unknown.
type Condition struct {
	Type               string `json:"type"`
	Status             string `json:"status"`
	LastTransitionTime string `json:"lastTransitionTime"`
	Reason             string `json:"reason,omitempty"`
}

// AttachedVolume is a volume attached to a node.
type AttachedVolume struct {
	Name string `json:"name"`
}

// Node returns the Node object of that name.
func (c *Client) Node(ctx context.Context, name string) (Node, error) {
	return get[Node](ctx, c, "api", "v1", "nodes", name)
}

// Nodes returns all Node objects. They may be a little old: the API server answers from its cache.
func (c *Client) Nodes(ctx context.Context) ([]Node, error) {
	var list struct{ Items []Node }
	err := c.do(ctx, request{method: http.MethodGet, path: []string{"api", "v1", "nodes"}, query: url.Values{"resourceVersion": {"0"}}}, &list)
	return list.Items, err
}

// Amend replaces a node's taints and sets one annotation, or removes it if value is empty. It
// returns ErrStale if the node has changed since it was read.
func (c *Client) Amend(ctx context.Context, n Node, taints []Taint, annotation, value string) error {
	changes := fields{
		"metadata": fields{"resourceVersion": n.Metadata.ResourceVersion, "annotations": nullIfEmpty(map[string]string{annotation: value})},
		"spec":     fields{"taints": taints},
	}
	if err := c.patch(ctx, changes, "api", "v1", "nodes", n.Metadata.Name); err != nil {
		return fmt.Errorf("node %q: %w", n.Metadata.Name, err)
	}
	return nil
}

// Label returns the value of a node's label. If it is missing, the error wraps ErrPrecondition and
// includes the command that sets it.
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
