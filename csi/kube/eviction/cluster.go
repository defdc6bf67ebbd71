package eviction

import (
	"context"
	"errors"

	"github.com/gabion-storage/gabion/raft/metapb"
)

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
