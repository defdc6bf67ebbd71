package eviction

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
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
