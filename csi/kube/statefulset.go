package kube

import "context"

// StatefulSet holds the fields of a Kubernetes StatefulSet that decide its number of pods.
type StatefulSet struct {
	Metadata struct {
		Metadata
		Generation int64 `json:"generation"`
	} `json:"metadata"`
	Spec struct {
		Replicas int `json:"replicas"`
		Selector struct {
			MatchLabels map[string]string `json:"matchLabels"`
		} `json:"selector"`
		Template struct {
			Spec Placement `json:"spec"`
		} `json:"template"`
	} `json:"spec"`
	Status struct {
		ObservedGeneration int64  `json:"observedGeneration"`
		UpdateRevision     string `json:"updateRevision"` // the label controller-revision-hash of new pods
	} `json:"status"`
}

// StatefulSet returns the current version of a StatefulSet.
func (c *Client) StatefulSet(ctx context.Context, namespace, name string) (StatefulSet, error) {
	return get[StatefulSet](ctx, c, statefulSetPath(namespace, name)...)
}

// Scale sets a StatefulSet's replicas. It returns ErrStale if s has changed since it was read.
func (c *Client) Scale(ctx context.Context, namespace string, s StatefulSet, replicas int) error {
	changes := fields{"metadata": fields{"resourceVersion": s.Metadata.ResourceVersion}, "spec": fields{"replicas": replicas}}
	return c.patch(ctx, changes, append(statefulSetPath(namespace, s.Metadata.Name), "scale")...)
}

func statefulSetPath(namespace, name string) []string {
	return []string{"apis", "apps", "v1", "namespaces", namespace, "statefulsets", name}
}
