// Package eviction lets Kubernetes evict, update or remove a server only when the metadata service
// permits its stop. DESIGN.md has the rules.
package eviction

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"time"

	"github.com/gabion-storage/gabion/csi/driver"
	"github.com/gabion-storage/gabion/csi/kube"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const (
	// Label is on the pod that is about to stop. The chart's disruption budget and policies read it.
	Label            = "gabion.dev/eviction"
	statusAnnotation = "gabion.dev/eviction-status"

	pause       = 5 * time.Second  // between rounds
	callTimeout = 10 * time.Second // of a call to the metadata service
)

// Kubernetes is the part of a *kube.Client that a Guard uses.
type Kubernetes interface {
	StatefulSet(ctx context.Context, namespace, name string) (kube.StatefulSet, error)
	Pods(ctx context.Context, namespace string, labels map[string]string) ([]kube.Pod, error)
	SelectedNodes(context.Context, kube.Placement) ([]kube.Node, error)
	Node(ctx context.Context, name string) (kube.Node, error)
	MarkPod(ctx context.Context, namespace string, p kube.Pod, labels, annotations map[string]string) error
	DeletePod(ctx context.Context, namespace string, p kube.Pod) error
	Tell(ctx context.Context, object kube.Reference, component, kind, reason, occasion, message string) error
}

// Guard guards the pods of one StatefulSet. Several instances may run concurrently.
type Guard struct {
	Namespace, StatefulSet string
	API                    Kubernetes
	Cluster                metapb.MetadataClient
	Log                    *slog.Logger
	// RebootTime is the time within which a cordoned node returns; 0: it may never return.
	RebootTime time.Duration

	turn turn
}

// Run guards until ctx ends.
func (g *Guard) Run(ctx context.Context) {
	for logged := ""; ctx.Err() == nil; wait.Sleep(ctx, pause) {
		switch err := g.round(ctx, time.Now()); {
		case err == nil:
			logged = ""
		case ctx.Err() == nil && !errors.Is(err, block.ErrStale) && err.Error() != logged:
			logged = err.Error()
			g.Log.Warn("cannot decide which server may stop; retrying", "err", err)
		}
	}
}

func (g *Guard) round(ctx context.Context, now time.Time) error {
	s, err := g.survey(ctx)
	if err != nil {
		g.turn = turn{}
		var verdicts []*verdict
		for _, p := range s.pods {
			verdicts = append(verdicts, &verdict{pod: p, obstacle: "the controller cannot read the Nodes; see its log"})
		}
		return g.publishAll(ctx, s, verdicts, err)
	}
	failed := g.announce(ctx, s)
	var verdicts []*verdict
	for _, p := range s.pods {
		if p.Spec.NodeName != "" && !p.Ending() {
			verdicts = append(verdicts, g.judge(ctx, s, p, now))
		}
	}
	g.turn.assign(verdicts, s.identity(), now)
	for _, v := range verdicts {
		if v.checked && v.permit.releases() && !g.obtainPermit(ctx, s, v.pod.Spec.NodeName) {
			v.permit = next
		}
	}
	return cmp.Or(g.publishAll(ctx, s, verdicts, nil), failed, g.replaceUnready(ctx, s, verdicts))
}

// judge decides whether a pod could stop, apart from the turns.
func (g *Guard) judge(ctx context.Context, s *survey, p kube.Pod, now time.Time) *verdict {
	name := p.Spec.NodeName
	n, v := s.nodes[name], &verdict{pod: p, goal: allowed}
	if s.replaces(p) {
		v.goal = replace
	}
	switch stays := n.stays(); {
	case s.set.Spec.Replicas == 0: // a deliberate shutdown
		v.goal, v.permit = replace, replace
	case s.sole(), n.dead(now) && s.down(name):
		v.permit = v.goal
	case stays && !s.due(p):
	case stays && v.goal != replace:
		v.obstacle = "its node has a taint that keeps the updated pod away"
	case stays && s.returns(p) && s.outage != nil: // the update may be what repairs the cluster
		if stopped := s.stopped(name); len(stopped) == 0 {
			v.candidate = true
		} else if p.Ready() { // an obstacle would also hold a pod that has failed to start
			v.obstacle = "node " + stopped[0] + " has no ready server"
		}
	case s.outage != nil:
		v.obstacle = noAnswer
	case s.servers[name] == nil: // it has not joined
		v.candidate = true
	default:
		g.check(ctx, s, v)
	}
	return v
}

// publishAll withdraws permits before it grants any. After a failure, which may be the caller's, it
// only withdraws. It returns the first failure.
func (g *Guard) publishAll(ctx context.Context, s *survey, verdicts []*verdict, failed error) error {
	for _, label := range []permit{refused, next, allowed, replace} {
		for _, v := range verdicts {
			if v.permit == label && (failed == nil || v.held().releases()) {
				failed = cmp.Or(failed, g.publish(ctx, s, v))
			}
		}
	}
	return failed
}

// describe returns a verdict as an event. Its message is empty if no stop is in view.
func (g *Guard) describe(s *survey, v *verdict) (kind, reason, message string) {
	node, act := v.pod.Spec.NodeName, "eviction"
	if v.goal == replace {
		act = "replacement"
	}
	override := fmt.Sprintf(" To stop it anyway, run `kubectl -n %s delete pod %s`.", g.Namespace, v.pod.Metadata.Name)
	kind, reason = kube.Normal, "EvictionWaits"
	switch {
	case v.permit.releases():
		reason, message = "EvictionAllowed", fmt.Sprintf("Gabion allows the %s of the server on node %s.", act, node)
		if v.permit == allowed && s.due(v.pod) {
			message += fmt.Sprintf(" Its update waits until the node accepts pods, as after `kubectl uncordon %s`.", node) + override
		}
	case v.candidate:
		message = fmt.Sprintf("Gabion will allow the %s of the server on node %s shortly.", act, node) + override
	case v.obstacle != "":
		kind, message = kube.Warning, fmt.Sprintf("Gabion keeps the server on node %s: %s.", node, v.obstacle)+override
	}
	return kind, reason, message
}

// publish stores a verdict in its pod, and reports a change.
func (g *Guard) publish(ctx context.Context, s *survey, v *verdict) error {
	pod, n := v.pod.Metadata, s.nodes[v.pod.Spec.NodeName].Node
	kind, reason, message := g.describe(s, v)
	if v.held() == v.permit && pod.Annotations[statusAnnotation] == message {
		return nil
	}
	err := g.API.MarkPod(ctx, g.Namespace, v.pod, map[string]string{Label: string(v.permit)}, map[string]string{statusAnnotation: message})
	if err != nil || message == "" || n.Metadata.UID == "" {
		return err
	}
	g.Log.Info(message, "node", n.Metadata.Name)
	if err := g.API.Tell(ctx, n.Reference(), driver.Name, kind, reason, pod.UID, message); err != nil {
		g.Log.Debug("cannot create an event", "node", n.Metadata.Name, "err", err)
	}
	return nil
}

const noAnswer = "the metadata service is unavailable; see `gabion status`"

// departure returns what Kubernetes is about to do with the server of a node.
func (g *Guard) departure(s *survey, name string) *metapb.Departure {
	d, p := &metapb.Departure{Kubernetes: true, Stage: s.nodes[name].stage()}, s.podOn(name)
	switch {
	case s.sole() && s.nodes[name].selected: // it has no node to move data to, but must keep its label
		d.Stage = metapb.Departure_STAGE_UNSPECIFIED
	case d.Stage == metapb.Departure_STOPPING:
		if s.returns(p) && (g.RebootTime > 0 || s.servers[name].GetMaintenanceUntil() != 0) {
			d.Returns, d.Absence = true, int64(g.RebootTime)
		}
	case d.Stage == metapb.Departure_STAGE_UNSPECIFIED && p.Spec.NodeName != "" && s.replaces(p):
		d.Stage, d.Returns = metapb.Departure_STOPPING, s.returns(p)
	}
	return d
}

// announce reports the departures that have changed, and returns the permits that no pod uses.
func (g *Guard) announce(ctx context.Context, s *survey) (failed error) {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	for name, server := range s.servers {
		n, ours := s.nodes[name]
		was, now, p := server.GetDeparture(), g.departure(s, name), s.podOn(name)
		var err error
		switch {
		case !ours, n.deleted && server.GetUp():
		case now.Stage == metapb.Departure_STAGE_UNSPECIFIED && (p.Ending() || was.GetReturns() && !server.GetUp()):
			// The announced stop is under way, and the server's next process will end it. An uncordon must
			// not start a rebuild just before the server is back.
		case !was.GetKubernetes(), was.GetStage() != now.Stage, was.GetReturns() != now.Returns, was.GetAbsence() != now.Absence:
			_, err = g.Cluster.SetDeparture(ctx, &metapb.SetDepartureRequest{Node: name, Departure: now})
		case was.GetPermitted() && p.Spec.NodeName != "" && !p.Ending() && p.Metadata.Labels[Label] == "":
			_, err = g.Cluster.PermitStop(ctx, &metapb.PermitStopRequest{Node: name, Withdraw: true})
		}
		failed = errors.Join(failed, err)
	}
	return failed
}

// check asks whether the server of a verdict may stop. Another server's permit only means that it
// has the turn.
func (g *Guard) check(ctx context.Context, s *survey, v *verdict) {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	name := v.pod.Spec.NodeName
	r, err := g.Cluster.CheckStop(ctx, &metapb.CheckStopRequest{Node: name, Stopped: s.stopped(name), Returns: g.departure(s, name).Returns})
	if err != nil {
		g.Log.Debug("cannot check whether a server may stop", "node", name, "err", err)
		v.obstacle = noAnswer
		return
	}
	_, inTurn := s.nodes[r.GetAwaits()]
	v.obstacle, v.candidate, v.checked = r.GetObstacle(), r.GetObstacle() == "" || inTurn, true
}

func (g *Guard) obtainPermit(ctx context.Context, s *survey, name string) bool {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	r, err := g.Cluster.PermitStop(ctx, &metapb.PermitStopRequest{Node: name, Stopped: s.stopped(name), Returns: g.departure(s, name).Returns})
	if err != nil {
		g.Log.Debug("cannot obtain a permit to stop", "node", name, "err", err)
	}
	return err == nil && r.GetObstacle() == ""
}
