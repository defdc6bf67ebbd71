package scaler

import (
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/gabion-storage/gabion/csi/kube"
	"github.com/gabion-storage/gabion/csi/kube/eviction"
	"github.com/gabion-storage/gabion/internal/block"
)

// minimumAnnotation is the StatefulSet's annotation with its least number of replicas.
const minimumAnnotation = "gabion.dev/min-servers"

// sight is one complete reading of the StatefulSet and its surroundings.
type sight struct {
	set     kube.StatefulSet
	minimum int
	nodes   []kube.Node // those that the pod template selects
	pods    []kube.Pod
}

func minimumOf(set kube.StatefulSet) (int, error) {
	value := set.Metadata.Annotations[minimumAnnotation]
	n, err := strconv.ParseInt(value, 10, 16)
	if err != nil || n < 1 {
		return 0, fmt.Errorf("%w: the annotation %s is %.20q: set it to the least number of servers, such as 3", block.ErrInvalid, minimumAnnotation, value)
	}
	return int(n), nil
}

// pod returns the pod with an ordinal, or the zero value.
func (s sight) pod(ordinal int) kube.Pod {
	name := s.podName(ordinal)
	if i := slices.IndexFunc(s.pods, func(p kube.Pod) bool { return p.Metadata.Name == name }); i >= 0 {
		return s.pods[i]
	}
	return kube.Pod{}
}

func (s sight) podName(ordinal int) string { return fmt.Sprint(s.set.Metadata.Name, "-", ordinal) }

// places counts the nodes that need a pod: those that can run one, now or when they recover, and
// those that still have one.
func (s sight) places() int {
	names := map[string]bool{}
	for _, n := range s.nodes {
		if !slices.ContainsFunc(s.set.Spec.Template.Spec.Obstacles(n), lasting) {
			names[n.Metadata.Name] = true
		}
	}
	for i := range s.set.Spec.Replicas {
		if p := s.pod(i); p.Spec.NodeName != "" && !p.Ending() {
			names[p.Spec.NodeName] = true
		}
	}
	return len(names)
}

// lasting is false for the taints by which Kubernetes marks a node as cordoned, dead or short of a
// resource.
func lasting(t kube.Taint) bool { return !strings.HasPrefix(t.Key, "node.kubernetes.io/") }

// hindrance returns why the highest pod must not be deleted now, or "" if Kubernetes shows no
// reason. There must be more replicas than places.
func (s sight) hindrance() string {
	replicas := s.set.Spec.Replicas
	if s.set.Status.ObservedGeneration != s.set.Metadata.Generation || len(s.pods) > replicas {
		return "the StatefulSet is changing"
	}
	homeless := 0
	for i := range replicas {
		if p := s.pod(i); p.Unschedulable() {
			homeless++
		} else if !p.Ready() {
			return fmt.Sprintf("pod %s is not ready", s.podName(i))
		} else if p.Metadata.Labels[eviction.Label] != "" {
			return fmt.Sprintf("pod %s may be evicted at any time: drain or uncordon its node", s.podName(i))
		}
	}
	if homeless > replicas-s.places() {
		return "a storage node has no server pod: uncordon or repair it, or remove its label"
	}
	// Another pod must be able to take over the node of the deleted one.
	last := s.pod(replicas - 1)
	open := func(n kube.Node) bool {
		return n.Metadata.Name == last.Spec.NodeName && len(s.set.Spec.Template.Spec.Obstacles(n)) == 0
	}
	if last.Spec.NodeName != "" && !slices.ContainsFunc(s.nodes, open) {
		return fmt.Sprintf("that would stop the server on node %s, where no new pod can start: uncordon or label the node, or remove that server too", last.Spec.NodeName)
	}
	return ""
}

// identity changes when the StatefulSet's spec does, or when a pod is replaced or scheduled.
func (s sight) identity() string {
	parts := []string{s.set.Metadata.UID, fmt.Sprint(s.set.Metadata.Generation)}
	for i := range s.set.Spec.Replicas {
		p := s.pod(i)
		parts = append(parts, p.Metadata.UID, p.Spec.NodeName)
	}
	return strings.Join(parts, " ")
}
