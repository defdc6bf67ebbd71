package eviction

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/csi/kube"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// world is Kubernetes and a cluster with the nodes a, b and c. Pods and servers go by their node,
// and the pods have the ordinals 0, 1 and 2.
type world struct {
	metapb.MetadataClient
	t         *testing.T
	guard     *Guard
	now       time.Time
	nodes     map[string]*kube.Node
	pods      map[string]*kube.Pod
	servers   map[string]*metapb.Node
	obstacles map[string]string
	events    []string
	deleted   []string
	set       kube.StatefulSet

	outage, nodeError error
	fails             map[string]error // by the name of the call
	beforeMark        func()
	beforePermit      func(*metapb.PermitStopRequest)
}

func newWorld(t *testing.T) *world {
	w := &world{t: t, now: time.Unix(1e9, 0), nodes: map[string]*kube.Node{}, pods: map[string]*kube.Pod{},
		servers: map[string]*metapb.Node{}, obstacles: map[string]string{}, fails: map[string]error{}, beforeMark: func() {},
		beforePermit: func(*metapb.PermitStopRequest) {}}
	w.guard, w.set.Spec.Replicas = w.newGuard(), 3
	w.set.Spec.Selector.MatchLabels = map[string]string{"app": "server"}
	for _, name := range []string{"a", "b", "c"} {
		w.nodes[name] = &kube.Node{Metadata: kube.Metadata{Name: name, UID: name, Labels: map[string]string{"server": "true"}}}
		w.servers[name] = &metapb.Node{Name: name, Up: true}
		w.startPod(name, kube.True)
	}
	w.pass(pause)
	return w
}

func (w *world) newGuard() *Guard {
	return &Guard{Namespace: "ns", API: w, Cluster: w, Log: slog.New(slog.DiscardHandler)}
}

func (w *world) startPod(node, ready string) {
	w.pods[node] = new(kube.Pod)
	testkit.Check(w.t, json.Unmarshal(fmt.Appendf(nil, `{"metadata": {"name": "pod-%d", "uid": %q, "labels": {}}, "spec": {"nodeName": %q},
		"status": {"conditions": [{"type": "Ready", "status": %q}]}}`, strings.Index("abcd", cmp.Or(node, "d")), block.NewUUID(), node, ready), w.pods[node]))
	w.pods[node].Metadata.Labels[revisionLabel] = w.set.Status.UpdateRevision
}

func (w *world) taint(node string, keys ...string) {
	w.nodes[node].Spec.Taints = nil
	for _, key := range keys {
		w.nodes[node].Spec.Taints = append(w.nodes[node].Spec.Taints, kube.Taint{Key: key, Effect: "NoSchedule"})
	}
}

// pass runs rounds for a time, and returns the nodes whose pods can be evicted then.
func (w *world) pass(d time.Duration) string {
	for end := w.now.Add(d); w.now.Before(end); w.now = w.now.Add(pause) {
		if err := w.guard.round(w.t.Context(), w.now); !errors.Is(err, w.nodeError) {
			w.t.Fatalf("the round returned %v, want %v", err, w.nodeError)
		}
	}
	return w.evictable()
}

// evictable also lists, in upper case, the nodes whose pods the StatefulSet may delete.
func (w *world) evictable() (nodes string) {
	for _, node := range slices.Sorted(maps.Keys(w.pods)) {
		nodes += map[string]string{"allowed": node, "replace": strings.ToUpper(node)}[w.pods[node].Metadata.Labels[Label]]
	}
	return nodes
}

func (w *world) expect(after time.Duration, want string) {
	w.t.Helper()
	if got := w.pass(after); got != want {
		w.t.Fatalf("after %v, the pods of %q can be evicted, want %q", after, got, want)
	}
}

func (w *world) StatefulSet(context.Context, string, string) (kube.StatefulSet, error) {
	return w.set, w.fails["StatefulSet"]
}

func (w *world) Pods(_ context.Context, _ string, labels map[string]string) (all []kube.Pod, _ error) {
	if !maps.Equal(labels, w.set.Spec.Selector.MatchLabels) {
		w.t.Errorf("it lists the pods with the labels %v", labels)
	}
	for _, p := range w.pods {
		all = append(all, *p)
	}
	return all, w.fails["Pods"]
}

func (w *world) SelectedNodes(context.Context, kube.Placement) (all []kube.Node, _ error) {
	for _, n := range w.nodes {
		if n.Metadata.Labels != nil {
			all = append(all, *n)
		}
	}
	return all, w.fails["SelectedNodes"]
}

func (w *world) Node(_ context.Context, name string) (kube.Node, error) {
	if w.nodeError != nil {
		return kube.Node{}, w.nodeError
	}
	if w.nodes[name] == nil {
		return kube.Node{}, block.ErrNotFound
	}
	return *w.nodes[name], nil
}

func (w *world) MarkPod(_ context.Context, _ string, p kube.Pod, labels, annotations map[string]string) error {
	w.beforeMark()
	if err := w.fails["MarkPod "+p.Spec.NodeName]; err != nil {
		return err
	}
	stored := &w.pods[p.Spec.NodeName].Metadata
	if stored.ResourceVersion != p.Metadata.ResourceVersion {
		return block.ErrStale
	}
	labels[revisionLabel] = stored.Labels[revisionLabel]
	stored.Labels, stored.Annotations, stored.ResourceVersion = labels, annotations, block.NewUUID().String()
	return nil
}

func (w *world) DeletePod(_ context.Context, _ string, p kube.Pod) error {
	if err := w.fails["DeletePod"]; err != nil {
		return err
	}
	w.deleted = append(w.deleted, p.Metadata.Name)
	return nil
}

func (w *world) Tell(_ context.Context, _ kube.Reference, _, _, reason, _, message string) error {
	w.events = append(w.events, reason+": "+message)
	return w.fails["Tell"]
}

func (w *world) ListNodes(context.Context, *metapb.ListNodesRequest, ...grpc.CallOption) (*metapb.ListNodesResponse, error) {
	if w.outage != nil {
		return nil, w.outage
	}
	return proto.CloneOf(&metapb.ListNodesResponse{Nodes: slices.Collect(maps.Values(w.servers))}), nil
}

func (w *world) SetDeparture(_ context.Context, in *metapb.SetDepartureRequest, _ ...grpc.CallOption) (*metapb.SetDepartureResponse, error) {
	if err := w.fails["SetDeparture"]; err != nil {
		return nil, err
	}
	w.servers[in.Node].Departure = in.Departure
	return &metapb.SetDepartureResponse{}, nil
}

func (w *world) CheckStop(_ context.Context, in *metapb.CheckStopRequest, _ ...grpc.CallOption) (*metapb.CheckStopResponse, error) {
	if err := w.fails["CheckStop"]; err != nil {
		return nil, err
	}
	if w.servers[in.Node] == nil {
		return nil, block.ErrNotFound
	}
	r := &metapb.CheckStopResponse{Obstacle: w.obstacles[in.Node] + strings.Join(in.Stopped, "")}
	if in.Returns {
		r.Obstacle = strings.TrimPrefix(r.Obstacle, oneReplica)
	}
	for name, server := range w.servers {
		if r.Obstacle == "" && name != in.Node && server.Up && server.Departure.GetPermitted() {
			r.Obstacle, r.Awaits = name+" is first", name
		}
	}
	return r, nil
}

// oneReplica is an obstacle only for a server that may not return.
const oneReplica = "it has a one-replica volume"

func (w *world) PermitStop(ctx context.Context, in *metapb.PermitStopRequest, _ ...grpc.CallOption) (*metapb.CheckStopResponse, error) {
	w.beforePermit(in)
	if err := w.fails["PermitStop"]; err != nil {
		return nil, err
	}
	d := cmp.Or(w.servers[in.Node].Departure, &metapb.Departure{})
	r, err := w.CheckStop(ctx, &metapb.CheckStopRequest{Node: in.Node, Stopped: in.Stopped, Returns: in.Returns})
	if in.Withdraw || err == nil && r.Obstacle == "" {
		d.Permitted = !in.Withdraw
	}
	return r, err
}

func TestRefusalNamesReasonAndOverride(t *testing.T) {
	w := newWorld(t)
	w.obstacles["b"] = "it has a last replica"
	w.expect(time.Hour, "")
	w.taint("b", cordonTaint)
	w.expect(time.Hour, "")
	const want = "Gabion keeps the server on node b: it has a last replica. To stop it anyway, run `kubectl -n ns delete pod pod-1`."
	if got := w.pods["b"].Metadata.Annotations[statusAnnotation]; got != want || !slices.Equal(w.events, []string{"EvictionWaits: " + want}) {
		t.Errorf("the annotation is %q, and the events are %q", got, w.events)
	}
	clear(w.obstacles)
	w.expect(settle, "")
	w.expect(pause, "b")
	w.expect(time.Hour, "b")
}

// A quorum recovery starts with a shutdown.
func TestScalingToZeroNeedsNoQuorum(t *testing.T) {
	w := newWorld(t)
	w.taint("c", cordonTaint)
	w.outage = block.ErrUnavailable
	w.expect(time.Minute, "")
	w.set.Spec.Replicas = 0
	w.expect(pause, "ABC")
}

func TestPermitIsWithdrawn(t *testing.T) {
	for name, c := range map[string]struct {
		change func(*world)
		later  string
	}{
		"uncordon":        {func(w *world) { w.taint("a") }, ""},
		"obstacle":        {func(w *world) { w.obstacles["a"] = "x" }, ""},
		"no quorum":       {func(w *world) { w.outage = block.ErrUnavailable }, ""},
		"unready pod":     {func(w *world) { w.startPod("b", "False") }, ""},
		"missing pod":     {func(w *world) { delete(w.pods, "b") }, ""},
		"terminating pod": {func(w *world) { w.pods["b"].Metadata.DeletionTimestamp = "now" }, ""},
		"deleted Node":    {func(w *world) { delete(w.nodes, "b"); w.obstacles["b"] = "x" }, ""},
		"replaced pod":    {func(w *world) { w.startPod("b", kube.True) }, "a"},
	} {
		t.Run(name, func(t *testing.T) {
			w := newWorld(t)
			w.taint("a", cordonTaint)
			w.expect(time.Minute, "a")
			c.change(w)
			w.expect(pause, "")
			w.expect(time.Minute, c.later)
		})
	}
}

func TestStages(t *testing.T) {
	const stays = metapb.Departure_STAGE_UNSPECIFIED
	remove := func(w *world) { delete(w.nodes, "a"); delete(w.pods, "a"); w.servers["a"].Up = false }
	for name, c := range map[string]struct {
		change func(*world)
		want   metapb.Departure_Stage
	}{
		"cordoned":              {func(w *world) { w.taint("a", cordonTaint) }, metapb.Departure_STOPPING},
		"uncordoned":            {func(w *world) { w.taint("a", cordonTaint); w.pass(pause); w.taint("a") }, stays},
		"outdated":              {func(w *world) { w.taint("a", outdatedTaint) }, stays},
		"outdated and cordoned": {func(w *world) { w.taint("a", outdatedTaint, cordonTaint) }, metapb.Departure_LEAVING},
		"disrupted":             {func(w *world) { w.taint("a", disruptedTaint) }, metapb.Departure_LEAVING},
		"unlabelled":            {func(w *world) { w.nodes["a"].Metadata.Labels = nil }, metapb.Departure_LEAVING},
		"deleted":               {remove, metapb.Departure_GONE},
		"deleted, but running":  {func(w *world) { remove(w); w.servers["a"].Up = true }, stays},
		"unreadable":            {func(w *world) { remove(w); w.nodeError = block.ErrPermission }, stays},
		"outside Kubernetes":    {func(w *world) { remove(w); w.servers["a"].Departure = nil }, stays},
	} {
		t.Run(name, func(t *testing.T) {
			w := newWorld(t)
			c.change(w)
			w.pass(time.Minute)
			if got := w.servers["a"].GetDeparture().GetStage(); got != c.want {
				t.Errorf("the stage is %v, want %v", got, c.want)
			}
		})
	}
}

// A second controller runs whole rounds between the first one's reads and patches.
func TestCordonedNodesTakeTurns(t *testing.T) {
	for seed := range uint64(50) {
		w, random, served := newWorld(t), rand.New(rand.NewPCG(seed, 0)), map[string]bool{}
		names, other, nested := []string{"a", "b", "c"}, w.newGuard(), false
		run := func(g *Guard) {
			w.now = w.now.Add(time.Duration(random.Int64N(int64(pause))))
			if err := g.round(t.Context(), w.now); err != nil && !errors.Is(err, block.ErrStale) || len(w.evictable()) > 1 {
				t.Fatalf("seed %d: the pods of %q can be evicted: %v", seed, w.evictable(), err)
			}
			served[w.evictable()] = true
		}
		interfere := func() {
			if nested {
				return
			}
			nested = true
			for range random.IntN(12) {
				run(other)
			}
			nested = false
		}
		w.beforeMark = interfere
		for _, name := range names {
			w.taint(name, cordonTaint)
		}
		for range 100 {
			w.obstacles = map[string]string{names[random.IntN(3)]: "x"}
			run(w.guard)
			interfere()
		}
		clear(w.obstacles)
		clear(served)
		nested = true
		for range 100 {
			run(w.guard)
			run(other)
		}
		if !served["a"] || !served["b"] || !served["c"] {
			t.Fatalf("seed %d: only %v had a turn", seed, served)
		}
	}
}
