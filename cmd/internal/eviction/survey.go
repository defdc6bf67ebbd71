package eviction

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/csi/kube"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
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
	generation int64                   // of the StatefulSet
	shutdown   bool                    // an operator has scaled it to 0
	pods       []kube.PodState         // by name
	nodes      map[string]node         // those that have one of the pods, or had one
	servers    map[string]*metapb.Node // registered
	outage     error                   // of the metadata service; servers is then empty
}

type node struct {
	kube.Node
	selected bool // by the pod template
	deleted  bool
}

// survey reads the pods before the Nodes, and returns what it has read even after a failure.
func (g *Guard) survey(ctx context.Context) (*survey, error) {
	s := &survey{nodes: map[string]node{}}
	s.servers, s.outage = g.servers(ctx) // first, because it may take long
	set, err := g.API.StatefulSet(ctx, g.Namespace, g.StatefulSet)
	if err != nil {
		return s, err
	}
	if s.pods, err = g.API.Pods(ctx, g.Namespace, set.Spec.Selector.MatchLabels); err != nil {
		return s, err
	}
	selected, err := g.API.SelectedNodes(ctx, set.Spec.Template.Spec)
	if err != nil {
		return s, err
	}
	slices.SortFunc(s.pods, func(a, b kube.PodState) int { return strings.Compare(a.Metadata.Name, b.Metadata.Name) })
	s.generation, s.shutdown = set.Metadata.Generation, set.Spec.Replicas == 0
	for name := range s.nodeNames() {
		if s.nodes[name], err = g.node(ctx, name, selected); err != nil {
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

// stopped returns the nodes without a ready pod.
func (s *survey) stopped() (names []string) {
	for name, n := range s.nodes {
		if n.deleted || !slices.ContainsFunc(s.pods, func(p kube.PodState) bool { return p.Spec.NodeName == name && p.Ready() }) {
			names = append(names, name)
		}
	}
	return names
}

// identity changes when a server starts or stops, or a rollout is about to stop one.
func (s *survey) identity() string {
	parts := []string{fmt.Sprint(s.generation)}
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

func (n node) tainted(key string) bool {
	return slices.ContainsFunc(n.Spec.Taints, func(t kube.Taint) bool { return t.Key == key })
}

func (n node) dead(now time.Time) bool {
	since, err := time.Parse(time.RFC3339, n.Ready().LastTransitionTime)
	return n.deleted || err == nil && n.Ready().Status != kube.True && now.Sub(since) >= deadAfter
}
