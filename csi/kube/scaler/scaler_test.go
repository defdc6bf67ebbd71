package scaler

import (
	"context"
	"fmt"
	"log/slog"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/csi/kube"
	"github.com/gabion-storage/gabion/csi/kube/kubetest"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
)

const (
	setPath  = "/apis/apps/v1/namespaces/ns/statefulsets/s"
	podsPath = "/api/v1/namespaces/ns/pods"
)

// world is a StatefulSet with a minimum of three. Its template avoids nodes with the label "avoid".
type world struct {
	*kubetest.API
	t      *testing.T
	scaler Scaler
	down   int64
	outage error
}

// newWorld takes storage nodes as NAME, NAME:TAINT or NAME:avoid. For pods, see setPods.
func newWorld(t *testing.T, replicas int, nodes, pods string) *world {
	w := &world{API: kubetest.New(t), t: t}
	w.scaler = Scaler{Target: Target{"ns", "s"}, API: w.Client(t), Log: slog.New(slog.DiscardHandler),
		Down: func(context.Context) (int64, error) { return w.down, w.outage }}
	w.Put(kube.Node{Metadata: kube.Metadata{Name: "unlabelled"}})
	for node := range strings.FieldsSeq(nodes) {
		name, mark, _ := strings.Cut(node, ":")
		n := kube.Node{Metadata: kube.Metadata{Name: name, Labels: map[string]string{"server": "true"}}}
		if mark == "avoid" {
			n.Metadata.Labels[mark] = "true"
		} else if mark != "" {
			n.Spec.Taints = []kube.Taint{{Key: mark, Effect: "NoSchedule"}}
		}
		w.Put(n)
	}
	w.setSpec(replicas, "3", 1)
	w.setPods(pods)
	return w
}

func (w *world) setSpec(replicas int, minimum string, generation int) {
	w.Serve(setPath, fmt.Sprintf(`{"metadata": {"name": "s", "uid": "u", "generation": %d, "annotations": {%q: %q}},
		"status": {"observedGeneration": 1}, "spec": {"replicas": %d, "selector": {"matchLabels": {"app": "server"}}, "template": {"spec": {
			"nodeSelector": {"server": "true"}, "tolerations": [{"key": "tolerated", "operator": "Exists"}],
			"affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [
				{"matchExpressions": [{"key": "avoid", "operator": "DoesNotExist"}]}, {}]}}}}}}}`, generation, minimumAnnotation, minimum, replicas))
}

// setPods takes the pods by ordinal: NODE is ready, NODE? is not, NODE! may be evicted, NODE~ is
// terminating, and - is unschedulable.
func (w *world) setPods(pods string) {
	var items []string
	for i, pod := range strings.Fields(pods) {
		condition := `{"type": "Ready", "status": "True"}`
		if pod == "-" {
			condition = `{"type": "PodScheduled", "status": "False", "reason": "Unschedulable"}`
		} else if strings.HasSuffix(pod, "?") {
			condition = `{"type": "Ready", "status": "False"}`
		}
		labels := "{}"
		if strings.HasSuffix(pod, "!") {
			labels = `{"gabion.dev/eviction": "next"}`
		}
		deleted := ""
		if strings.HasSuffix(pod, "~") {
			deleted = "2026-01-01T00:00:00Z"
		}
		items = append(items, fmt.Sprintf(`{"metadata": {"name": "s-%d", "labels": %s, "deletionTimestamp": %q},
			"spec": {"nodeName": %q}, "status": {"conditions": [%s]}}`,
			i, labels, deleted, strings.Trim(pod, "-?!~"), condition))
	}
	w.Serve(podsPath+"?app=server", `{"kind": "PodList", "items": [`+strings.Join(items, ",")+`]}`)
}

// round runs one round at a time, and returns the replicas.
func (w *world) round(at time.Duration) int {
	w.scaler.round(w.t.Context(), time.Unix(0, 0).Add(at))
	return testkit.Must(w.scaler.API.StatefulSet(w.t.Context(), "ns", "s")).Spec.Replicas
}

func TestScaling(t *testing.T) {
	const cordon = ":node.kubernetes.io/unschedulable"
	unreachable := func(w *world) { w.outage = block.ErrUnavailable }
	for name, c := range map[string]struct {
		from        int
		nodes, pods string
		change      func(*world)
		to          int
		event       string
	}{
		"steady":                 {3, "a b c", "a b c", nil, 3, ""},
		"reinstall, no quorum":   {3, "a b c d e", "a? b? c?", unreachable, 5, "ScaledUp"},
		"affinity and taints":    {3, "a b c d:avoid e:foreign f:tolerated", "a b c", nil, 4, "ScaledUp"},
		"drained node":           {4, "a b c d" + cordon, "a b c -", nil, 4, ""},
		"new node during drain":  {3, "a b c" + cordon + " d", "a b d", nil, 4, "ScaledUp"},
		"unlabelled, with a pod": {4, "a b c", "a b c d", nil, 4, ""},
		"raised minimum":         {1, "a", "a", nil, 3, "ScaledUp"},
		"at the minimum":         {3, "a b", "a b -", nil, 3, "TooFewNodes"},
		"stopped":                {0, "a b c", "", nil, 0, ""},
		"removed node":           {4, "a b c", "a - b c", nil, 3, "ScaledDown"},
		"one step at a time":     {5, "a b c", "- - a b c", nil, 4, "ScaledDown"},
		"unready pod":            {4, "a b c", "a? - b c", nil, 4, "s-0 is not ready"},
		"evictable pod":          {4, "a b c", "a! - b c", nil, 4, "s-0 may be evicted"},
		"missing pod":            {4, "a b c", "a b c", nil, 4, "s-3 is not ready"},
		"maintenance":            {5, "a b c d" + cordon, "- - a b c", nil, 5, "has no server pod"},
		"would not return":       {4, "a b c" + cordon, "a - b c", nil, 4, "stop the server on node c"},
		"server not removed":     {4, "a b c", "a - b c", func(w *world) { w.down = 1 }, 4, "gabion status"},
		"cluster unreachable":    {4, "a b c", "a - b c", unreachable, 4, "cannot ask"},
		"new rollout":            {4, "a b c", "a - b c", func(w *world) { w.setSpec(4, "3", 2) }, 4, "is changing"},
		"bad minimum":            {4, "a b c", "a - b c", func(w *world) { w.setSpec(4, "", 1) }, 4, minimumAnnotation},
		"minimum of 0":           {4, "a b c", "a - b c", func(w *world) { w.setSpec(4, "0", 1) }, 4, minimumAnnotation},
		"minimum of 1":           {2, "a", "- a", func(w *world) { w.setSpec(2, "1", 1) }, 1, "ScaledDown"},
		"huge minimum":           {4, "a b c", "a - b c", func(w *world) { w.setSpec(4, "99999", 1) }, 4, minimumAnnotation},
		"down to the minimum":    {4, "a b", "a b - -", nil, 3, "ScaledDown"},
		"terminating pod":        {3, "a b d", "a b c~", nil, 3, ""},
		"previous step runs":     {4, "a b c", "a - b c d~", nil, 4, "is changing"},
		"failed list of pods":    {4, "a b c", "a - b c", func(w *world) { w.Fail(podsPath) }, 4, "ScalingFails"},
		"failed list":            {4, "a b c", "a - b c", func(w *world) { w.Fail("/api/v1/nodes") }, 4, "ScalingFails"},
		"no list":                {4, "a b c", "a - b c", func(w *world) { w.Serve("/api/v1/nodes", `{}`) }, 4, "ScalingFails"},
		"partial list": {4, "a b c", "a - b c", func(w *world) {
			w.Serve("/api/v1/nodes", `{"kind": "NodeList", "metadata": {"continue": "x"}}`)
		}, 4, "ScalingFails"},
	} {
		t.Run(name, func(t *testing.T) {
			w := newWorld(t, c.from, c.nodes, c.pods)
			if c.change != nil {
				c.change(w)
			}
			if got := w.round(0); got != max(c.from, c.to) {
				t.Errorf("%d replicas after the first round", got)
			}
			if got := w.round(settle); got != c.to {
				t.Errorf("%d replicas, want %d", got, c.to)
			}
			events := w.Events()
			if (len(events) == 0) != (c.event == "") || len(events) > 0 && !strings.Contains(events[0].Reason+events[0].Message, c.event) {
				t.Errorf("events %+v, want %q", events, c.event)
			}
		})
	}
}

func TestDisturbanceRestartsTheWait(t *testing.T) {
	w := newWorld(t, 4, "a b c", "a - b c")
	w.round(0)
	w.setPods("a - c b")
	replaced := w.round(settle)
	w.Fail(podsPath)
	w.round(2 * settle)
	w.Fail("")
	if failed, calm := w.round(3*settle), w.round(4*settle); replaced != 4 || failed != 4 || calm != 3 {
		t.Errorf("replicas: %d after new pods, %d after a failure, %d at last", replaced, failed, calm)
	}
}

func TestConcurrentChangeWins(t *testing.T) {
	w := newWorld(t, 4, "a b c", "a - b c")
	w.round(0)
	w.scaler.Down = func(context.Context) (int64, error) { // between the reads and the change
		w.setSpec(5, "3", 2)
		return 0, nil
	}
	if got := w.round(settle); got != 5 || len(w.Events()) > 0 {
		t.Errorf("%d replicas, events %+v", got, w.Events())
	}
}

func FuzzTarget(f *testing.F) {
	for _, seed := range []string{"gabion/gabion-server", "", "a/", "/b", "a/..", "a/b/c"} {
		f.Add(seed)
	}
	f.Fuzz(func(t *testing.T, value string) {
		var target Target
		if err := target.Set(value); target.Enabled() != (err == nil) || err == nil && target.String() != value {
			t.Errorf("%q gives %q, %v", value, target, err)
		}
	})
}
