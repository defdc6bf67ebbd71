package kube

import (
	"context"
	"net/http"
)

// Pod holds the fields of a Kubernetes Pod that say where and whether it runs.
type Pod struct {
	Metadata struct {
		Metadata
		DeletionTimestamp string `json:"deletionTimestamp,omitempty"`
	} `json:"metadata"`
	Spec struct {
		NodeName string `json:"nodeName"`
	} `json:"spec"`
	Status struct {
		Conditions []Condition `json:"conditions"`
	} `json:"status"`
}

// Ending reports whether the pod is being deleted.
func (p Pod) Ending() bool { return p.Metadata.DeletionTimestamp != "" }

// Ready reports whether the pod is ready and is not being deleted.
func (p Pod) Ready() bool {
	return !p.Ending() && condition(p.Status.Conditions, "Ready").Status == True
}

// Unschedulable reports whether the scheduler has found no node for the pod.
func (p Pod) Unschedulable() bool {
	return !p.Ending() && p.Spec.NodeName == "" && condition(p.Status.Conditions, "PodScheduled").Reason == "Unschedulable"
}

// Pod returns the current version of a pod.
func (c *Client) Pod(ctx context.Context, namespace, name string) (Pod, error) {
	return get[Pod](ctx, c, namespaced(namespace, "pods", name)...)
}

// Pods returns all current pods of a namespace that have the labels.
func (c *Client) Pods(ctx context.Context, namespace string, labels map[string]string) ([]Pod, error) {
	return listAll[Pod](ctx, c, "Pod", labels, namespaced(namespace, "pods")...)
}

// MarkPod sets labels and annotations of a pod, and removes those whose value is empty. It returns
// ErrStale if p has changed since it was read. It patches the pod's status, because permission to
// patch pods would let the caller replace the image of the privileged node plugin.
func (c *Client) MarkPod(ctx context.Context, namespace string, p Pod, labels, annotations map[string]string) error {
	metadata := fields{"resourceVersion": p.Metadata.ResourceVersion, "labels": nullIfEmpty(labels), "annotations": nullIfEmpty(annotations)}
	return c.patch(ctx, fields{"metadata": metadata}, namespaced(namespace, "pods", p.Metadata.Name, "status")...)
}

// DeletePod deletes a pod gracefully. It returns ErrStale if p has changed since it was read.
func (c *Client) DeletePod(ctx context.Context, namespace string, p Pod) error {
	return c.do(ctx, request{
		method: http.MethodDelete, path: namespaced(namespace, "pods", p.Metadata.Name),
		body: map[string]map[string]string{"preconditions": {"resourceVersion": p.Metadata.ResourceVersion}},
	}, nil)
}

func nullIfEmpty(values map[string]string) map[string]*string {
	patch := map[string]*string{}
	for key, value := range values {
		if patch[key] = nil; value != "" {
			patch[key] = &value
		}
	}
	return patch
}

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
