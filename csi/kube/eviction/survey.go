package eviction

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/csi/kube"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const (
	cordonTaint    = "node.kubernetes.io/unschedulable"
	outdatedTaint  = "node.cluster.x-k8s.io/outdated-revision" // Cluster API will replace the machine
	disruptedTaint = "karpenter.sh/disrupted"                  // Karpenter is deleting the machine

	// deadAfter is how long a Node must be unready to count as dead. Kubernetes waits equally long
	// before it deletes the node's ordinary pods.
	deadAfter = 5 * time.Minute
)

// survey is one reading of Kubernetes and of the cluster.
type survey struct {
	set      kube.StatefulSet
	pods     []kube.Pod              // by ordinal
	selected []kube.Node             // by the pod template
	nodes    map[string]node         // those that have one of the pods, or had one
	servers  map[string]*metapb.Node // registered
	outage   error                   // of the metadata service; servers is then empty
}

type node struct {
	kube.Node
	selected bool // by the pod template
	deleted  bool
}

// survey reads the pods before the Nodes, and returns what it has read even after a failure.
func (g *Guard) survey(ctx context.Context) (s *survey, err error) {
	s = &survey{nodes: map[string]node{}}
	s.servers, s.outage = g.servers(ctx) // first, because it may take long
	if s.set, err = g.API.StatefulSet(ctx, g.Namespace, g.StatefulSet); err != nil {
		return s, err
	}
	if s.pods, err = g.API.Pods(ctx, g.Namespace, s.set.Spec.Selector.MatchLabels); err != nil {
		return s, err
	}
	if s.selected, err = g.API.SelectedNodes(ctx, s.set.Spec.Template.Spec); err != nil {
		return s, err
	}
	slices.SortFunc(s.pods, func(a, b kube.Pod) int { return ordinal(a) - ordinal(b) })
	for name := range s.nodeNames() {
		if s.nodes[name], err = g.node(ctx, name, s.selected); err != nil {
			return s, err
		}
	}
	return s, nil
}

func (g *Guard) servers(ctx context.Context) (map[string]*metapb.Node, error) {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	r, err := g.Cluster.ListNodes(ctx, &metapb.ListNodesRequest{})
	servers := map[string]*metapb.Node{}
	for _, n := range r.GetNodes() {
		servers[n.GetName()] = n
	}
	return servers, err
}

func (g *Guard) node(ctx context.Context, name string, selected []kube.Node) (node, error) {
	if i := slices.IndexFunc(selected, func(n kube.Node) bool { return n.Metadata.Name == name }); i >= 0 {
		return node{Node: selected[i], selected: true}, nil
	}
	n, err := g.API.Node(ctx, name)
	if errors.Is(err, block.ErrNotFound) {
		return node{deleted: true}, nil
	}
	return node{Node: n}, err
}

func (s *survey) nodeNames() map[string]bool {
	names := map[string]bool{}
	for _, p := range s.pods {
		names[p.Spec.NodeName] = true
	}
	delete(names, "")
	for name, server := range s.servers {
		if server.GetDeparture().GetKubernetes() {
			names[name] = true
		}
	}
	return names
}

// podOn returns the pod of a node, or the zero value.
func (s *survey) podOn(node string) kube.Pod {
	if i := slices.IndexFunc(s.pods, func(p kube.Pod) bool { return p.Spec.NodeName == node }); i >= 0 {
		return s.pods[i]
	}
	return kube.Pod{}
}

// stopped returns the storage nodes without a ready pod, except one.
func (s *survey) stopped(except string) []string {
	names := slices.Collect(maps.Keys(s.nodes))
	for _, n := range s.selected { // a node may have lost its pod before the guard first saw it
		if name := n.Metadata.Name; s.servers[name] != nil || s.outage != nil && s.mayHaveLostPod(n) {
			names = append(names, name)
		}
	}
	slices.Sort(names)
	return slices.DeleteFunc(slices.Compact(names), func(name string) bool {
		return name == except || !s.nodes[name].deleted && s.podOn(name).Ready()
	})
}

// mayHaveLostPod tells a storage node from a spare one, when the cluster does not list its servers.
func (s *survey) mayHaveLostPod(n kube.Node) bool {
	if s.closed(n) {
		return !s.closed(n, cordonTaint)
	}
	return len(s.pods) < s.set.Spec.Replicas || slices.ContainsFunc(s.pods, func(p kube.Pod) bool { return p.Spec.NodeName == "" })
}

// closed reports whether a node's taints keep new server pods away, apart from some.
func (s *survey) closed(n kube.Node, ignored ...string) bool {
	return slices.ContainsFunc(s.set.Spec.Template.Spec.Obstacles(n), func(t kube.Taint) bool { return !slices.Contains(ignored, t.Key) })
}

// sole reports whether the cluster has one server, and no second one is about to join.
func (s *survey) sole() bool {
	return max(s.set.Spec.Replicas, len(s.pods), len(s.selected), len(s.servers)) == 1
}

// down reports whether the cluster has a quorum, and finds a server down.
func (s *survey) down(name string) bool { return s.outage == nil && !s.servers[name].GetUp() }

// identity changes when a server starts or stops, or a rollout is about to stop one.
func (s *survey) identity() string {
	parts := []string{fmt.Sprint(s.set.Metadata.Generation)}
	for _, p := range s.pods {
		parts = append(parts, fmt.Sprint(p.Metadata.UID, p.Ready(), p.Ending()))
	}
	return strings.Join(parts, " ")
}

func (n node) stage() metapb.Departure_Stage {
	switch {
	case n.deleted:
		return metapb.Departure_GONE
	case !n.selected, n.tainted(disruptedTaint), n.tainted(cordonTaint) && n.tainted(outdatedTaint):
		return metapb.Departure_LEAVING
	case n.tainted(cordonTaint):
		return metapb.Departure_STOPPING
	}
	return metapb.Departure_STAGE_UNSPECIFIED
}

func (n node) stays() bool { return n.stage() == metapb.Departure_STAGE_UNSPECIFIED }

func (n node) unready() bool { return n.Ready().Status != "" && n.Ready().Status != kube.True }

func (n node) tainted(key string) bool {
	return slices.ContainsFunc(n.Spec.Taints, func(t kube.Taint) bool { return t.Key == key })
}

func (n node) dead(now time.Time) bool {
	since, err := time.Parse(time.RFC3339, n.Ready().LastTransitionTime)
	return n.deleted || err == nil && n.unready() && now.Sub(since) >= deadAfter
}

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
