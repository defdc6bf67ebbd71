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

// due reports whether the StatefulSet's controller is trying to delete a pod. It takes the highest
// one that is surplus or outdated, when all higher ones are gone or ready. A shutdown does not count.
func (s *survey) due(p kube.Pod) bool {
	if s.set.Spec.Replicas == 0 || s.set.Status.ObservedGeneration != s.set.Metadata.Generation {
		return false
	}
	updated := 0
	for _, higher := range s.pods {
		switch {
		case ordinal(higher) <= ordinal(p):
		case s.surplus(higher), s.outdated(higher), !higher.Ready():
			return false
		default:
			updated++
		}
	}
	return s.surplus(p) || s.outdated(p) && ordinal(p)+updated == s.set.Spec.Replicas-1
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

// replaceFailed deletes an outdated pod without a running server, if it holds up the update that
// may repair it. Kubernetes would replace the higher pods first, which must wait for this one.
func (g *Guard) replaceFailed(ctx context.Context, s *survey) error {
	for _, p := range s.pods[:max(slices.IndexFunc(s.pods, s.due), 0)] {
		if !s.outdated(p) || p.Ready() || p.Ending() {
			continue
		}
		name := p.Spec.NodeName
		if n := s.nodes[name]; name == "" || n.stays() && !n.unready() && !s.closed(n.Node) && s.down(name) {
			g.Log.Info("deleting an outdated pod whose server does not run", "pod", p.Metadata.Name)
			return g.API.DeletePod(ctx, g.Namespace, p)
		}
	}
	return nil
}
