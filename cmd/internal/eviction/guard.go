// Package eviction lets Kubernetes evict a server only when every volume and the quorum can spare
// it. DESIGN.md has the rules.
package eviction

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/csi/driver"
	"github.com/gabion-storage/gabion/csi/kube"
	"github.com/gabion-storage/gabion/internal/base/wait"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

const (
	// Label is on the pod that is about to be evicted. The chart's disruption budget reads it.
	Label            = "gabion.dev/eviction"
	statusAnnotation = "gabion.dev/eviction-status"

	pause       = 5 * time.Second  // between rounds
	callTimeout = 10 * time.Second // of a call to the metadata service
)

// Kubernetes is the part of a *kube.Client that a Guard uses.
type Kubernetes interface {
	StatefulSet(ctx context.Context, namespace, name string) (kube.StatefulSet, error)
	Pods(ctx context.Context, namespace string, labels map[string]string) ([]kube.PodState, error)
	SelectedNodes(context.Context, kube.Placement) ([]kube.Node, error)
	Node(ctx context.Context, name string) (kube.Node, error)
	MarkPod(ctx context.Context, namespace string, p kube.PodState, labels, annotations map[string]string) error
	Tell(ctx context.Context, n kube.Node, component, kind, reason, occasion, message string) error
}

// Guard guards the pods of one StatefulSet. Several instances may run concurrently.
type Guard struct {
	Namespace, StatefulSet string
	API                    Kubernetes
	Cluster                metapb.MetadataClient
	Log                    *slog.Logger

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
			g.Log.Warn("cannot decide which server may be evicted; retrying", "err", err)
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
	return cmp.Or(g.publishAll(ctx, s, verdicts, nil), failed)
}

// publishAll withdraws permits before it grants any. After a failure, which may be the caller's, it
// only withdraws. It returns the first failure.
func (g *Guard) publishAll(ctx context.Context, s *survey, verdicts []*verdict, failed error) error {
	for _, label := range []permit{refused, next, allowed} {
		for _, v := range verdicts {
			if v.permit == label && (failed == nil || v.held() == allowed) {
				failed = cmp.Or(failed, g.publish(ctx, v, s.nodes[v.pod.Spec.NodeName].Node))
			}
		}
	}
	return failed
}

// announce reports the stages that have changed.
func (g *Guard) announce(ctx context.Context, s *survey) (failed error) {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	for name, server := range s.servers {
		n, ours := s.nodes[name]
		was, stage := server.GetDeparture(), n.stage()
		if !ours || n.deleted && server.GetUp() || was.GetKubernetes() && was.GetStage() == stage {
			continue
		}
		_, err := g.Cluster.SetDeparture(ctx, &metapb.SetDepartureRequest{Node: name, Departure: &metapb.Departure{Stage: stage, Kubernetes: true}})
		if !errors.Is(err, block.ErrPrecondition) { // during an upgrade the check alone protects the data
			failed = errors.Join(failed, err)
		}
	}
	return failed
}

// judge decides whether a pod could be evicted, apart from the turns.
func (g *Guard) judge(ctx context.Context, s *survey, p kube.PodState, now time.Time) *verdict {
	name := p.Spec.NodeName
	n, server := s.nodes[name], s.servers[name]
	switch {
	case n.dead(now) && g.down(ctx, s, name):
		return &verdict{pod: p, permit: allowed}
	case s.shutdown, n.stage() == metapb.Departure_STAGE_UNSPECIFIED:
		return &verdict{pod: p}
	case s.outage != nil:
		return &verdict{pod: p, obstacle: noAnswer}
	case server == nil: // it has not joined
		return &verdict{pod: p, candidate: true}
	}
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	stopped := slices.DeleteFunc(s.stopped(), func(other string) bool { return other == name })
	r, err := g.Cluster.CheckStop(ctx, &metapb.CheckStopRequest{Node: name, Stopped: stopped})
	if err != nil {
		g.Log.Debug("cannot check whether a server may stop", "node", name, "err", err)
		return &verdict{pod: p, obstacle: noAnswer}
	}
	return &verdict{pod: p, candidate: r.GetObstacle() == "", obstacle: r.GetObstacle()}
}

// down reports whether the cluster has a quorum, and finds a server down. Earlier releases tell the
// controller only how many are down, and their upgrade can wait for the dead node's replacement.
func (g *Guard) down(ctx context.Context, s *survey, name string) bool {
	if !errors.Is(s.outage, block.ErrPermission) {
		return s.outage == nil && !s.servers[name].GetUp()
	}
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	status, err := g.Cluster.GetStatus(ctx, &metapb.GetStatusRequest{})
	return err == nil && status.GetNodesUp() < status.GetNodes()
}

const noAnswer = "the metadata service is unavailable, or its upgrade is incomplete; see `gabion status`"

// publish stores a verdict in its pod, and reports a change.
func (g *Guard) publish(ctx context.Context, v *verdict, n kube.Node) error {
	pod, node := v.pod.Metadata, v.pod.Spec.NodeName
	kind, reason, message := kube.Normal, "EvictionWaits", ""
	switch {
	case v.permit == allowed:
		reason, message = "EvictionAllowed", fmt.Sprintf("Gabion allows the eviction of the server on node %s.", node)
	case v.candidate:
		message = fmt.Sprintf("Gabion will allow the eviction of the server on node %s shortly.", node)
	case v.obstacle != "":
		kind, message = kube.Warning, fmt.Sprintf("Gabion keeps the server on node %s: %s. To stop it anyway, run `kubectl -n %s delete pod %s`.",
			node, v.obstacle, g.Namespace, pod.Name)
	}
	if v.held() == v.permit && pod.Annotations[statusAnnotation] == message {
		return nil
	}
	err := g.API.MarkPod(ctx, g.Namespace, v.pod, map[string]string{Label: string(v.permit)}, map[string]string{statusAnnotation: message})
	if err != nil || message == "" || n.Metadata.UID == "" {
		return err
	}
	g.Log.Info(message, "node", node)
	if err := g.API.Tell(ctx, n, driver.Name, kind, reason, pod.UID, message); err != nil {
		g.Log.Debug("cannot create an event", "node", node, "err", err)
	}
	return nil
}
