package eviction

import (
	"context"
	"slices"
	"strconv"
	"strings"

	"github.com/gabion-storage/gabion/csi/kube"
)

const revisionLabel = "controller-revision-hash"

func ordinal(p kube.Pod) int {
	n, _ := strconv.Atoi(p.Metadata.Name[strings.LastIndexByte(p.Metadata.Name, '-')+1:])
	return n
}

// surplus reports whether a scale-down removes a pod.
func (s *survey) surplus(p kube.Pod) bool { return ordinal(p) >= s.set.Spec.Replicas }

// outdated reports whether an update replaces a pod.
func (s *survey) outdated(p kube.Pod) bool {
	return p.Metadata.Labels[revisionLabel] != s.set.Status.UpdateRevision
}

// highest returns the index of the highest pod that is surplus or outdated, if all higher pods are
// gone or ready. Otherwise, and in a shutdown, it returns -1.
func (s *survey) highest() int {
	if s.set.Spec.Replicas == 0 || s.set.Status.ObservedGeneration != s.set.Metadata.Generation {
		return -1
	}
	for i, p := range slices.Backward(s.pods) {
		inOrder := ordinal(p) == s.set.Spec.Replicas-len(s.pods)+i
		if s.surplus(p) || inOrder && s.outdated(p) {
			return i
		}
		if !inOrder || !p.Ready() {
			break
		}
	}
	return -1
}

// holdsUp reports whether an outdated pod is unready, and could be replaced.
func (s *survey) holdsUp(p kube.Pod) bool {
	n := s.nodes[p.Spec.NodeName]
	return s.outdated(p) && !p.Ready() && !p.Ending() && (p.Spec.NodeName == "" || n.stays() && !n.unready() && !s.closed(n.Node))
}

// due reports whether a pod is the next that an update or a scale-down deletes. An unready server
// that runs goes before the ready ones, because Kubernetes 1.37 deletes no ready pod beside it.
func (s *survey) due(p kube.Pod) bool {
	i := s.highest()
	if i < 0 {
		return false
	}
	if first := s.pods[i]; !s.surplus(first) && first.Ready() && !first.Ending() {
		for _, lower := range slices.Backward(s.pods[:i]) {
			if s.holdsUp(lower) && s.servers[lower.Spec.NodeName].GetUp() {
				return lower.Metadata.Name == p.Metadata.Name
			}
		}
	}
	return s.pods[i].Metadata.Name == p.Metadata.Name
}

// replaces reports whether a pod should be deleted now. An update does not stop a server whose node
// should get a new pod but cannot.
func (s *survey) replaces(p kube.Pod) bool {
	n := s.nodes[p.Spec.NodeName]
	return s.due(p) && (s.surplus(p) || !n.selected || !s.closed(n.Node))
}

// returns reports whether another pod takes over the node of a deleted one.
func (s *survey) returns(p kube.Pod) bool {
	waits := func(other kube.Pod) bool { return other.Unschedulable() && !s.surplus(other) }
	return !s.surplus(p) || slices.ContainsFunc(s.pods, waits) && !s.closed(s.nodes[p.Spec.NodeName].Node)
}

// replaceUnready deletes a pod that holds up the update that may repair it, if its server is down or
// has the permit. Before 1.37, Kubernetes would replace the higher pods first, which must wait for
// this one.
func (g *Guard) replaceUnready(ctx context.Context, s *survey, verdicts []*verdict) error {
	for _, p := range s.pods[:max(s.highest(), 0)] {
		permitted := func(v *verdict) bool {
			return v.pod.Metadata.UID == p.Metadata.UID && v.held() == replace && v.permit == replace
		}
		if name := p.Spec.NodeName; s.holdsUp(p) && (name == "" || s.down(name) || slices.ContainsFunc(verdicts, permitted)) {
			g.Log.Info("deleting an outdated pod that is not ready", "pod", p.Metadata.Name)
			return g.API.DeletePod(ctx, g.Namespace, p)
		}
	}
	return nil
}
