package kube

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"strconv"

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

// Placement holds the fields of a pod's spec that choose its node, apart from other pods and
// resources.
type Placement struct {
	NodeSelector map[string]string `json:"nodeSelector"`
	Affinity     struct {
		NodeAffinity struct {
			Required *struct {
				Terms []nodeTerm `json:"nodeSelectorTerms"`
			} `json:"requiredDuringSchedulingIgnoredDuringExecution"`
		} `json:"nodeAffinity"`
	} `json:"affinity"`
	Tolerations []toleration `json:"tolerations"`
}

// SelectedNodes returns all current nodes that satisfy the selector and the required node affinity.
func (c *Client) SelectedNodes(ctx context.Context, p Placement) ([]Node, error) {
	nodes, err := listAll[Node](ctx, c, "Node", p.NodeSelector, "api", "v1", "nodes")
	if required := p.Affinity.NodeAffinity.Required; required != nil {
		nodes = slices.DeleteFunc(nodes, func(n Node) bool {
			return !slices.ContainsFunc(required.Terms, func(t nodeTerm) bool { return t.matches(n) })
		})
	}
	return nodes, err
}

// Obstacles returns the node's taints that keep a new pod away.
func (p Placement) Obstacles(n Node) []Taint {
	return slices.DeleteFunc(slices.Clone(n.Spec.Taints), func(t Taint) bool {
		return t.Effect == "PreferNoSchedule" || slices.ContainsFunc(p.Tolerations, func(o toleration) bool { return o.covers(t) })
	})
}

type nodeTerm struct {
	MatchExpressions []requirement `json:"matchExpressions"`
	MatchFields      []requirement `json:"matchFields"`
}

// matches follows the scheduler, for which an empty term matches no node.
func (t nodeTerm) matches(n Node) bool {
	return len(t.MatchExpressions)+len(t.MatchFields) > 0 &&
		allHold(t.MatchExpressions, n.Metadata.Labels) && allHold(t.MatchFields, map[string]string{"metadata.name": n.Metadata.Name})
}

type requirement struct {
	Key      string   `json:"key"`
	Operator string   `json:"operator"`
	Values   []string `json:"values"`
}

func allHold(all []requirement, labels map[string]string) bool {
	return !slices.ContainsFunc(all, func(r requirement) bool { return !r.holds(labels) })
}

func (r requirement) holds(labels map[string]string) bool {
	value, exists := labels[r.Key]
	switch r.Operator {
	case "In":
		return exists && slices.Contains(r.Values, value)
	case "NotIn":
		return !exists || !slices.Contains(r.Values, value)
	case "Exists":
		return exists
	case "DoesNotExist":
		return !exists
	}
	return len(r.Values) == 1 && compares(value, r.Operator, r.Values[0])
}

// compares applies Gt or Lt to two integers. Anything else is false.
func compares(left, operator, right string) bool {
	a, errA := strconv.ParseInt(left, 10, 64)
	b, errB := strconv.ParseInt(right, 10, 64)
	return errA == nil && errB == nil && (operator == "Gt" && a > b || operator == "Lt" && a < b)
}

type toleration struct {
	Key      string `json:"key"`
	Operator string `json:"operator"`
	Value    string `json:"value"`
	Effect   string `json:"effect"`
}

func (o toleration) covers(t Taint) bool {
	switch {
	case o.Effect != "" && o.Effect != t.Effect, o.Key != "" && o.Key != t.Key:
		return false
	case o.Operator == "" || o.Operator == "Equal":
		return o.Value == t.Value
	}
	return o.Operator == "Exists" || compares(t.Value, o.Operator, o.Value)
}
