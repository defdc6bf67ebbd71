package eviction

import (
	"cmp"
	"encoding/json"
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

type changes = []func(*world)

func update(w *world) { w.set.Status.UpdateRevision = "new" }

func noQuorum(w *world) { w.outage = block.ErrUnavailable }

func scaleDown(w *world) { w.set.Spec.Replicas-- }

func started(node, ready string) func(*world) { return func(w *world) { w.startPod(node, ready) } }

func tainted(node, key string) func(*world) { return func(w *world) { w.taint(node, key) } }

func uncordoned(node string) func(*world) { return func(w *world) { w.taint(node) } }

func down(node string) func(*world) { return func(w *world) { w.servers[node].Up = false } }

func blocked(node, why string) func(*world) { return func(w *world) { w.obstacles[node] = why } }

func unlabelled(node string) func(*world) {
	return func(w *world) { w.nodes[node].Metadata.Labels = nil }
}

func ending(node string) func(*world) {
	return func(w *world) { w.pods[node].Metadata.DeletionTimestamp = "now" }
}

// evicted leaves a node's pod without a node.
func evicted(node string) func(*world) {
	return func(w *world) {
		w.pods[node].Spec.NodeName = ""
		testkit.Check(w.t, json.Unmarshal([]byte(`{"conditions": [{"type": "PodScheduled", "status": "False", "reason": "Unschedulable"}]}`), &w.pods[node].Status))
	}
}

func removed(node string) func(*world) {
	return func(w *world) { delete(w.nodes, node); delete(w.servers, node); delete(w.pods, node) }
}

// surplusPod removes node a, whose pod then waits for another node.
func surplusPod(w *world) {
	evicted("a")(w)
	delete(w.nodes, "a")
	delete(w.servers, "a")
}

// onlyA leaves a cluster of one server.
func onlyA(w *world) {
	removed("b")(w)
	removed("c")(w)
	w.set.Spec.Replicas = 1
}

// describeDepartures lists the announced stops, such as "a stopping returns permitted".
func (w *world) describeDepartures() string {
	var words []string
	for _, name := range []string{"a", "b", "c"} {
		d := w.servers[name].GetDeparture()
		if d.GetStage() == metapb.Departure_STAGE_UNSPECIFIED {
			continue
		}
		words = append(words, name, strings.ToLower(d.Stage.String()))
		if d.Returns {
			words = append(words, "returns")
		}
		if d.Absence != 0 {
			words = append(words, time.Duration(d.Absence).String())
		}
		if d.Permitted {
			words = append(words, "permitted")
		}
	}
	return strings.Join(words, " ")
}

func TestStopsOfEveryKind(t *testing.T) {
	const restarts = "c stopping returns permitted"
	maintenance := func(w *world) { w.servers["c"].MaintenanceUntil = 1 }
	reboots := func(w *world) { w.guard.RebootTime = time.Hour }
	wait := func(w *world) { w.pass(time.Minute) }
	candidateNode := func(w *world) {
		w.nodes["d"] = &kube.Node{Metadata: kube.Metadata{Name: "d", Labels: map[string]string{"server": "true"}}}
	}
	for name, c := range map[string]struct {
		changes              changes
		released, departures string
		status               string // of c, or of a sole server; "-": none
	}{
		"an update":                      {changes{update, blocked("c", oneReplica)}, "C", restarts, "allows the replacement"},
		"an update with an obstacle":     {changes{update, blocked("c", "x")}, "", "c stopping returns", "node c: x. To stop it anyway"},
		"an update during a drain":       {changes{tainted("a", cordonTaint), evicted("a"), update}, "", "a stopping c stopping returns", "node c: a."},
		"an update is not observed yet":  {changes{update, func(w *world) { w.set.Metadata.Generation++ }}, "", "", "-"},
		"the next pod of an update":      {changes{update, started("c", kube.True)}, "B", "b stopping returns permitted", "-"},
		"the updated pod is not ready":   {changes{update, started("c", "False")}, "", "", "-"},
		"the updated pod is missing":     {changes{update, func(w *world) { delete(w.pods, "c") }}, "", "", ""},
		"the old pod terminates":         {changes{update, wait, ending("c"), func(w *world) { w.set.Status.UpdateRevision = "" }}, "C", restarts, ""},
		"a rollback before the deletion": {changes{update, wait, func(w *world) { w.set.Status.UpdateRevision = "" }}, "", "", "-"},
		"an update of a cordoned node":   {changes{update, tainted("c", cordonTaint)}, "c", "c stopping permitted", "`kubectl uncordon c`. To stop it anyway"},
		"a cordon after the permit":      {changes{update, blocked("c", oneReplica), wait, tainted("c", cordonTaint)}, "", "c stopping", oneReplica},
		"an update of a tainted node":    {changes{update, tainted("c", "foreign")}, "", "", "has a taint"},
		"an update of the selector":      {changes{update, unlabelled("c"), tainted("c", "foreign")}, "C", "c leaving permitted", ""},
		"an unready server":              {changes{started("a", "False"), update}, "A", "a stopping returns permitted", "-"},
		"an unready server is needed":    {changes{started("a", "False"), update, blocked("a", "x")}, "", "a stopping returns", "-"},
		"two unready servers":            {changes{started("a", "False"), started("b", "False"), update}, "", "b stopping returns", "-"},
		"unready beside an ending pod":   {changes{update, wait, ending("c"), started("a", "False"), func(w *world) { w.pods["a"].Metadata.Labels[revisionLabel] = "" }}, "C", restarts, ""},
		"a node leaves before its turn":  {changes{update, blocked("c", "x"), unlabelled("a")}, "a", "a leaving permitted c stopping returns", ""},

		"a pod is lost before it is seen":   {changes{update, evicted("a"), func(w *world) { w.servers["a"].Departure = nil }}, "", "c stopping returns", "node c: a."},
		"an update beside a new node":       {changes{update, candidateNode}, "C", restarts, ""},
		"an update without an answer":       {changes{update, noQuorum}, "C", "", ""},
		"no answer during a drain":          {changes{update, noQuorum, tainted("a", cordonTaint), evicted("a")}, "", "", "node a has no ready server"},
		"no answer while a pod is missing":  {changes{update, noQuorum, func(w *world) { delete(w.pods, "a") }}, "", "", "node a has no ready server"},
		"an update beside a cordoned spare": {changes{update, candidateNode, tainted("d", cordonTaint)}, "C", restarts, ""},
		"no answer beside a spare node":     {changes{update, noQuorum, candidateNode}, "C", "", ""},
		"no answer before a pod returns":    {changes{update, noQuorum, evicted("a")}, "", "", "node a has no ready server"},
		"no answer after a pod has moved":   {changes{update, noQuorum, candidateNode, tainted("d", cordonTaint)}, "", "", "node d has no ready server"},
		"no answer beside a tainted node":   {changes{update, noQuorum, candidateNode, tainted("d", "foreign")}, "C", "", ""},
		"a failed pod without a quorum":     {changes{started("a", "False"), started("c", "False"), update, noQuorum}, "", "", "-"},

		"a scale-down":                     {changes{scaleDown}, "C", "c stopping permitted", ""},
		"a scale-down without an answer":   {changes{scaleDown, noQuorum}, "", "", ""},
		"a scale-down by two":              {changes{scaleDown, scaleDown, blocked("c", "x")}, "", "c stopping", ""},
		"a scale-down with a last replica": {changes{scaleDown, blocked("c", oneReplica)}, "", "c stopping", oneReplica},
		"a scale-down with a successor":    {changes{scaleDown, surplusPod, blocked("c", oneReplica)}, "C", restarts, ""},
		"the successor is surplus too":     {changes{scaleDown, scaleDown, evicted("b"), blocked("c", "x")}, "", "c stopping", ""},
		"the successor cannot start":       {changes{scaleDown, surplusPod, tainted("c", "foreign")}, "C", "c stopping permitted", ""},
		"a scale-down in a maintenance":    {changes{scaleDown, maintenance, tainted("c", cordonTaint)}, "C", "c stopping permitted", ""},
		"a shutdown":                       {changes{scaleDown, scaleDown, scaleDown}, "ABC", "", ""},

		"a drain in a maintenance":     {changes{maintenance, tainted("c", cordonTaint), blocked("c", oneReplica)}, "c", restarts, ""},
		"a maintenance after a cordon": {changes{tainted("c", cordonTaint), blocked("c", oneReplica), wait, maintenance}, "c", restarts, ""},
		"an unattended reboot":         {changes{reboots, tainted("c", cordonTaint), blocked("c", oneReplica)}, "c", "c stopping returns 1h0m0s permitted", ""},
		"an uncordon before the start": {changes{reboots, tainted("c", cordonTaint), wait, evicted("c"), func(w *world) { w.label("c", refused) }, down("c"), uncordoned("c")}, "", "c stopping returns 1h0m0s permitted", ""},
		"the same without a return":    {changes{tainted("c", cordonTaint), wait, evicted("c"), func(w *world) { w.label("c", refused) }, down("c"), uncordoned("c")}, "", "", ""},
		"a new reboot time":            {changes{maintenance, tainted("c", cordonTaint), wait, reboots}, "c", "c stopping returns 1h0m0s permitted", ""},
		"a node that leaves":           {changes{reboots, maintenance, unlabelled("c"), blocked("c", oneReplica)}, "", "c leaving", oneReplica},
		"an obstacle after the permit": {changes{tainted("c", cordonTaint), wait, blocked("c", "x")}, "", "c stopping", ""},
		"an evicted pod terminates":    {changes{tainted("c", cordonTaint), wait, ending("c"), func(w *world) { w.label("c", refused) }}, "", "c stopping permitted", ""},
		"an evicted pod is gone":       {changes{tainted("c", cordonTaint), wait, evicted("c"), func(w *world) { w.label("c", refused) }}, "", "c stopping permitted", ""},
		"a node without a pod":         {changes{removed("b"), func(w *world) { delete(w.pods, "c"); w.set.Spec.Replicas = 1 }, update}, "", "a stopping returns", ""},
		"a terminating pod's node":     {changes{ending("c"), unlabelled("c")}, "", "c leaving", ""},

		"a sole server":            {changes{onlyA}, "a", "", ""},
		"its drain":                {changes{onlyA, tainted("a", cordonTaint), blocked("a", "x")}, "a", "", ""},
		"its lost label":           {changes{onlyA, unlabelled("a")}, "a", "a leaving", ""},
		"its update":               {changes{onlyA, update, noQuorum}, "A", "", ""},
		"a second node":            {changes{onlyA, wait, candidateNode}, "", "", ""},
		"a second pod":             {changes{onlyA, wait, started("", "False")}, "", "", ""},
		"a second replica":         {changes{onlyA, wait, func(w *world) { w.set.Spec.Replicas++ }}, "", "", ""},
		"a second server, outside": {changes{onlyA, wait, func(w *world) { w.servers["x"] = &metapb.Node{Name: "x"} }}, "", "", ""},
	} {
		t.Run(name, func(t *testing.T) {
			w := newWorld(t)
			for _, change := range c.changes {
				change(w)
			}
			w.expect(time.Minute, c.released)
			if got := w.describeDepartures(); got != c.departures {
				t.Errorf("the cluster has the departures %q, want %q", got, c.departures)
			}
			if got := cmp.Or(cmp.Or(w.pods["c"], w.pods["a"]).Metadata.Annotations[statusAnnotation], "-"); !strings.Contains(got, c.status) || c.status == "-" && got != "-" {
				t.Errorf("the status is %q, want %q", got, c.status)
			}
		})
	}
}

// The pod of c has the permit of an update. An eviction must not inherit it, nor the reverse.
func TestPermitChangesItsKind(t *testing.T) {
	w := newWorld(t)
	update(w)
	w.expect(time.Minute, "C")
	w.taint("c", cordonTaint)
	w.expect(pause, "c")
	w.guard = w.newGuard()
	w.expect(pause, "")
}

func TestUnreadyServerIsDeletedOnlyWithItsPermit(t *testing.T) {
	w := newWorld(t)
	w.startPod("a", "False")
	update(w)
	w.obstacles["a"] = "x"
	if w.expect(time.Minute, ""); len(w.deleted) > 0 {
		t.Fatalf("despite an obstacle, the guard has deleted %v", w.deleted)
	}
	delete(w.obstacles, "a")
	if w.expect(time.Minute, "A"); !slices.Equal(slices.Compact(w.deleted), []string{"pod-0"}) {
		t.Errorf("the guard has deleted %v", w.deleted)
	}
}

// An update has reached c and b, and is rolled back. The server of b has not started.
func TestRollbackReplacesAFailedPod(t *testing.T) {
	revision := func(node, r string) func(*world) {
		return func(w *world) { w.pods[node].Metadata.Labels[revisionLabel] = r }
	}
	for name, c := range map[string]struct {
		change  func(*world)
		deleted bool
	}{
		"nothing else":           {func(*world) {}, true},
		"it has no node":         {func(w *world) { evicted("b")(w); noQuorum(w) }, true},
		"its server is up":       {func(w *world) { w.servers["b"].Up = true }, false},
		"it is ready":            {func(w *world) { w.startPod("b", kube.True); revision("b", "bad")(w) }, false},
		"it terminates":          {ending("b"), false},
		"its node is cordoned":   {tainted("b", cordonTaint), false},
		"no quorum":              {noQuorum, false},
		"an update may fix it":   {func(w *world) { update(w); revision("b", "")(w) }, true},
		"its node has a taint":   {tainted("b", "foreign"), false},
		"its node is leaving":    {unlabelled("b"), false},
		"its node is not ready":  {func(w *world) { w.nodes["b"].Status.Conditions = []kube.Condition{{Type: "Ready", Status: "Unknown"}} }, false},
		"it has the newest":      {func(w *world) { update(w); revision("b", "new")(w) }, false},
		"no higher pod waits":    {revision("c", ""), false},
		"the higher one is down": {started("c", "False"), false},
	} {
		t.Run(name, func(t *testing.T) {
			w := newWorld(t)
			w.startPod("b", "False")
			down("b")(w)
			for _, change := range (changes{revision("b", "bad"), revision("c", "bad"), c.change}) {
				change(w)
			}
			w.pass(pause)
			if slices.Equal(w.deleted, []string{"pod-1"}) != c.deleted {
				t.Errorf("the guard has deleted %v", w.deleted)
			}
			w.fails["DeletePod"] = block.ErrPermission
			if err := w.guard.round(t.Context(), w.now); errors.Is(err, block.ErrPermission) != c.deleted {
				t.Errorf("with a failing deletion, the round returns %v", err)
			}
		})
	}
}
