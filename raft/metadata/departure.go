package metadata

import (
	"fmt"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// departureChanged is the type of the event for a node's new stage.
const departureChanged = "DepartureChanged"

func (d *draft) setDeparture(c *metapb.SetDepartureRequest) error {
	old, next := d.Node(c.Node), c.Departure
	switch {
	case old == nil:
		return fmt.Errorf("%w: there is no node %.80q: see `gabion node list`", block.ErrNotFound, c.Node)
	case old.Departure.GetKubernetes() && !next.GetKubernetes():
		return fmt.Errorf("%w: Kubernetes manages node %q: use `kubectl drain` and `kubectl uncordon`", block.ErrPrecondition, c.Node)
	case next.GetPermitted(), next.GetReturns() && next.GetStage() != metapb.Departure_STOPPING, next.GetAbsence() < 0, next.GetAbsence() > 0 && !next.GetReturns():
		return fmt.Errorf("%w: a departure cannot be announced as {%v}", block.ErrInvalid, next)
	}
	if !next.GetReturns() {
		next = newDeparture(next.GetStage(), next.GetKubernetes())
	}
	if !proto.Equal(announced(old.Departure), next) { // a repeated call keeps the permit
		d.putDeparture(old, proto.CloneOf(next))
	}
	return nil
}

func (d *draft) putDeparture(old *metapb.Node, next *metapb.Departure) {
	n := proto.CloneOf(old)
	n.Departure = next
	d.nodes = d.nodes.Set(n.Name, n)
	if now := describeDeparture(next); now != describeDeparture(old.Departure) {
		d.emit(&metapb.Event{Type: departureChanged, Node: n.Name}, "node %q %s", n.Name, now)
	}
}

// announced returns a copy of a departure without its permit.
func announced(d *metapb.Departure) *metapb.Departure {
	if d = proto.CloneOf(d); d != nil {
		d.Permitted = false
	}
	return d
}

// permitStop records the result of the leader's check. Of two concurrent checks, the second has not
// counted the first one's permit, and is refused.
func (d *draft) permitStop(c *metapb.PermitStop) error {
	old := d.Node(c.Node)
	uncounted := func(n *metapb.Node) bool {
		return n.Name != c.Node && n.Departure.GetPermitted() && !slices.Contains(c.Counted, n.Name)
	}
	switch {
	case old == nil:
		return fmt.Errorf("%w: there is no node %.80q: see `gabion node list`", block.ErrNotFound, c.Node)
	case c.Withdraw:
		d.putDeparture(old, announced(old.Departure))
		return nil
	case old.Process != c.Process, !proto.Equal(announced(old.Departure), announced(c.Departure)), slices.ContainsFunc(d.Nodes(), uncounted):
		return fmt.Errorf("%w: the cluster has changed since node %q was checked", block.ErrStale, c.Node)
	case old.Departure.GetStage() == metapb.Departure_STAGE_UNSPECIFIED:
		return fmt.Errorf("%w: node %q is not about to stop: its server has restarted, or the stop was cancelled", block.ErrPrecondition, c.Node)
	}
	next := announced(old.Departure)
	next.Permitted = true
	d.putDeparture(old, next)
	return nil
}

// endReturns cancels the stops that relied on a maintenance, when that has ended. The controller
// does this for the nodes of Kubernetes.
func (d *draft) endReturns() {
	for _, n := range d.Nodes() {
		if n.Departure.GetReturns() && !n.Departure.GetKubernetes() && n.MaintenanceUntil == 0 && d.settings.GetMaintenanceUntil() == 0 {
			d.putDeparture(n, nil)
		}
	}
}

func describeDeparture(d *metapb.Departure) string {
	switch d.GetStage() {
	case metapb.Departure_STOPPING:
		if d.GetReturns() {
			return "is about to stop, and will return: its data stays"
		}
		return "is about to stop: volumes with one replica move to other nodes"
	case metapb.Departure_LEAVING:
		return "is about to leave the cluster: its replicas move to other nodes"
	case metapb.Departure_GONE:
		return "has left the cluster: it will be removed when its replicas are rebuilt"
	}
	return "is no longer about to stop"
}

// newDeparture returns nil in place of an empty message.
func newDeparture(stage metapb.Departure_Stage, kubernetes bool) *metapb.Departure {
	if stage == metapb.Departure_STAGE_UNSPECIFIED && !kubernetes {
		return nil
	}
	return &metapb.Departure{Stage: stage, Kubernetes: kubernetes}
}

// departureAfter returns a node's departure after a registration. A new process ends the stage. If
// the node was gone, the process may run outside Kubernetes.
func departureAfter(old *metapb.Node, process string) *metapb.Departure {
	was := old.GetDeparture()
	if old.GetProcess() == process {
		return was
	}
	return newDeparture(metapb.Departure_STAGE_UNSPECIFIED, was.GetKubernetes() && was.GetStage() != metapb.Departure_GONE)
}
