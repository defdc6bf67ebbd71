package eviction

import (
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/csi/kube"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func (w *world) setReady(node, status string, since time.Duration) {
	w.nodes[node].Status.Conditions = []kube.Condition{{Type: "Ready", Status: status, LastTransitionTime: w.now.Add(-since).Format(time.RFC3339)}}
}

func (w *world) label(node string, p permit) {
	w.pods[node].Metadata.Labels = map[string]string{Label: string(p), revisionLabel: w.pods[node].Metadata.Labels[revisionLabel]}
}

func permitted(name string) *metapb.Node {
	return &metapb.Node{Name: name, Up: true, Departure: &metapb.Departure{Stage: metapb.Departure_STOPPING, Permitted: true}}
}

// Node a is cordoned, and its server has no obstacle.
func TestEvictionOfACordonedNode(t *testing.T) {
	failure := block.ErrUnavailable
	failing := func(call string, err error) func(*world) { return func(w *world) { w.fails[call] = err } }
	for name, c := range map[string]struct {
		change    func(*world)
		evictable string
		err       error
	}{
		"nothing else":               {func(*world) {}, "a", nil},
		"its server has not joined":  {func(w *world) { delete(w.servers, "a") }, "a", nil},
		"its own pod is not ready":   {func(w *world) { w.startPod("a", "False") }, "a", nil},
		"another pod has no node":    {func(w *world) { w.set.Spec.Replicas++; w.startPod("", "False"); w.nodeError = failure }, "a", nil},
		"its pod is terminating":     {func(w *world) { w.pods["a"].Metadata.DeletionTimestamp = "now" }, "", nil},
		"CheckStop fails":            {failing("CheckStop", failure), "", nil},
		"PermitStop fails":           {failing("PermitStop", failure), "", nil},
		"an outside server is first": {func(w *world) { w.servers["x"] = permitted("x") }, "", nil},
		"ListNodes fails":            {func(w *world) { w.outage = failure }, "", nil},
		"StatefulSet fails":          {failing("StatefulSet", failure), "", failure},
		"SelectedNodes fails":        {failing("SelectedNodes", failure), "", failure},
		"Pods fails":                 {failing("Pods", failure), "", failure},
		"Node fails":                 {func(w *world) { w.nodes["b"].Metadata.Labels, w.nodeError = nil, failure }, "", failure},
		"MarkPod fails":              {failing("MarkPod a", failure), "", failure},
		"another permit stays":       {func(w *world) { w.label("b", allowed); w.fails["MarkPod b"] = failure }, "b", failure},
		"Tell fails":                 {failing("Tell", failure), "a", nil},
		"SetDeparture fails":         {failing("SetDeparture", failure), "a", failure},
		"SetDeparture is not needed": {func(w *world) { w.pass(pause); w.fails["SetDeparture"] = failure }, "a", nil},
	} {
		t.Run(name, func(t *testing.T) {
			w := newWorld(t)
			w.taint("a", cordonTaint)
			c.change(w)
			for end := w.now.Add(time.Minute); w.now.Before(end); w.now = w.now.Add(pause) {
				if err := w.guard.round(t.Context(), w.now); !errors.Is(err, c.err) {
					t.Fatalf("the round returned %v, want %v", err, c.err)
				}
			}
			w.expect(0, c.evictable)
		})
	}
}

func TestFailedCallWithdrawsThePermit(t *testing.T) {
	for name, fail := range map[string]func(*world){
		"CheckStop":     func(w *world) { w.fails["CheckStop"] = block.ErrUnavailable },
		"SelectedNodes": func(w *world) { w.fails["SelectedNodes"] = block.ErrUnavailable },
		"Node":          func(w *world) { w.nodes["c"].Metadata.Labels, w.nodeError = nil, block.ErrUnavailable },
		"MarkPod of another pod": func(w *world) {
			w.taint("a", cordonTaint)
			w.outage, w.fails["MarkPod a"] = block.ErrUnavailable, block.ErrStale
		},
	} {
		t.Run(name, func(t *testing.T) {
			w := newWorld(t)
			w.taint("b", cordonTaint)
			w.expect(time.Minute, "b")
			fail(w)
			w.guard.round(t.Context(), w.now)
			w.expect(0, "")
			for node, want := range map[string]bool{"b": true, "c": false} { // the annotation holds up a rollout
				if got := w.pods[node].Metadata.Annotations[statusAnnotation]; (got != "") != want {
					t.Errorf("the annotation of %s is %q", node, got)
				}
			}
		})
	}
}

// Node a has not been ready for deadAfter. Its server is down, and has a last replica.
func TestEvictionOfADeadNode(t *testing.T) {
	for name, c := range map[string]struct {
		change    func(*world)
		evictable string
	}{
		"nothing else":               {func(*world) {}, "a"},
		"the Node is deleted":        {func(w *world) { delete(w.nodes, "a") }, "a"},
		"the Node may be rebooting":  {func(w *world) { w.setReady("a", kube.Unknown, deadAfter-time.Second) }, ""},
		"the Node is ready":          {func(w *world) { w.setReady("a", kube.True, time.Hour) }, ""},
		"the Node has no conditions": {func(w *world) { w.nodes["a"].Status.Conditions = nil }, ""},
		"its condition has no time":  {func(w *world) { w.nodes["a"].Status.Conditions[0].LastTransitionTime = "" }, ""},
		"the server is up":           {func(w *world) { w.servers["a"].Up = true }, ""},
		"no quorum":                  {func(w *world) { w.outage = block.ErrUnavailable }, ""},
	} {
		t.Run(name, func(t *testing.T) {
			w := newWorld(t)
			w.taint("a", cordonTaint)
			w.setReady("a", kube.Unknown, deadAfter)
			w.obstacles["a"], w.servers["a"].Up = "it has a last replica", false
			c.change(w)
			w.expect(pause, c.evictable)
			if w.nodes["a"] == nil && w.events != nil {
				t.Errorf("a deleted Node got the events %q", w.events)
			}
		})
	}
}

// Pod a has been next for the whole settling time. Another controller changes the labels.
func TestSettlingStartsAgain(t *testing.T) {
	for name, c := range map[string]struct {
		change func(*world)
		later  string
	}{
		"its label was removed":   {func(w *world) { w.label("a", refused) }, "a"},
		"another pod has a label": {func(w *world) { w.label("b", next) }, "a"},
		"the turn has passed":     {func(w *world) { w.taint("b", cordonTaint); w.label("a", refused); w.label("b", next) }, "b"},
		"a rollout begins":        {func(w *world) { w.set.Metadata.Generation++ }, "a"},
		"a brief obstacle":        {func(w *world) { w.obstacles["a"] = "x"; w.pass(pause); clear(w.obstacles); w.label("a", next) }, "a"},
		"a failed survey": {func(w *world) {
			w.fails["StatefulSet"] = block.ErrIO
			w.guard.round(t.Context(), w.now)
			clear(w.fails)
		}, "a"},
	} {
		t.Run(name, func(t *testing.T) {
			w := newWorld(t)
			w.taint("a", cordonTaint)
			w.expect(settle, "")
			c.change(w)
			w.expect(settle, "")
			w.expect(pause, c.later)
		})
	}
}

func TestTurnsBesideADeadNode(t *testing.T) {
	w := newWorld(t)
	w.taint("a", cordonTaint)
	w.taint("b", cordonTaint)
	w.setReady("c", kube.Unknown, deadAfter)
	w.servers["c"].Up = false
	for _, want := range []string{"ac", "bc", "ac"} {
		w.expect(settle, "c")
		w.expect(pause, want)
		w.expect(turnLength-pause, want)
	}
}

func TestEventsOfAPermit(t *testing.T) {
	w := newWorld(t)
	w.taint("a", cordonTaint)
	w.pass(time.Minute)
	w.taint("a")
	w.pass(time.Minute)
	if !slices.Equal(w.events, []string{
		"EvictionWaits: Gabion will allow the eviction of the server on node a shortly. To stop it anyway, run `kubectl -n ns delete pod pod-0`.",
		"EvictionAllowed: Gabion allows the eviction of the server on node a.",
	}) {
		t.Errorf("the events are %q", w.events)
	}
}

// A second controller's rounds can come at any time.
func TestSettlingTakesItsTime(t *testing.T) {
	w := newWorld(t)
	w.taint("a", cordonTaint)
	for _, step := range []struct {
		held  permit
		after time.Duration
		want  permit
	}{{refused, 0, next}, {next, settle - 1, next}, {allowed, settle - 1, allowed}, {next, settle, allowed}} {
		w.label("a", step.held)
		testkit.Check(t, w.guard.round(t.Context(), w.now.Add(step.after)))
		if got := permit(w.pods["a"].Metadata.Labels[Label]); got != step.want {
			t.Fatalf("%+v: the label is %q", step, got)
		}
	}
}

// A command outside Kubernetes gets a permit between the guard's check and its own request.
func TestPermitIsRefusedAfterTheCheck(t *testing.T) {
	w := newWorld(t)
	w.taint("a", cordonTaint)
	w.beforePermit = func(*metapb.PermitStopRequest) { w.servers["x"] = permitted("x") }
	w.expect(2*pause, "")
}

// The leader decides again, so it needs all that the check has told it.
func TestPermitIsAskedForWithTheGuardsKnowledge(t *testing.T) {
	for name, change := range map[string]func(*world){
		"another server has stopped": started("b", "False"),
		"the server may not return":  blocked("a", oneReplica),
	} {
		w := newWorld(t)
		w.taint("a", cordonTaint)
		change(w)
		if s, err := w.guard.survey(t.Context()); err != nil || w.guard.obtainPermit(t.Context(), s, "a") {
			t.Errorf("%s: it has a permit, or the error %v", name, err)
		}
	}
}

func TestPermitStaysWhileItsPodHasTheLabel(t *testing.T) {
	w := newWorld(t)
	w.taint("a", cordonTaint)
	w.beforePermit = func(in *metapb.PermitStopRequest) {
		if in.Withdraw {
			t.Error("the permit is withdrawn while its pod can be evicted")
		}
	}
	w.expect(time.Minute, "a")
}

func TestFailedCheckIsReported(t *testing.T) {
	w := newWorld(t)
	w.taint("a", cordonTaint)
	w.fails["CheckStop"] = block.ErrUnavailable
	if w.pass(pause); !strings.Contains(w.pods["a"].Metadata.Annotations[statusAnnotation], noAnswer) {
		t.Errorf("the pod has the annotations %q", w.pods["a"].Metadata.Annotations)
	}
}
