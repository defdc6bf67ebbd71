package metadata

import (
	"fmt"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// Outage is the outage of a node that is recorded as down, and otherwise nil. The record lags
// behind the leader's failure detector, but outlasts the leader.
func (v *View) Outage(node string) *metapb.Outage {
	o, _ := v.outages.Get(node)
	return o
}

func (d *draft) recordOutage(c *metapb.RecordOutage) error {
	node := c.GetOutage().GetNode()
	if d.Node(node) == nil {
		return fmt.Errorf("%w: node %.300q is not registered", block.ErrNotFound, node)
	}
	switch open := d.Outage(node); {
	case open == nil && c.Until == 0:
		d.outages = d.outages.Set(node, proto.CloneOf(c.Outage))
		d.emit(&metapb.Event{Type: NodeDown, Node: node}, "node %q is down: no answer for %s", node, outageLength(c.Outage, d.time))
	case open != nil && c.Until != 0:
		d.outages = d.outages.Delete(node)
		relapses := ""
		if c.Relapses > 0 {
			relapses = fmt.Sprintf("; brief returns in between: %d", c.Relapses)
		}
		d.emit(&metapb.Event{Type: NodeUp, Node: node}, "node %q is up again after %s%s", node, outageLength(open, c.Until), relapses)
	}
	return nil
}

// outageLength is at least a second, also if the clocks of two leaders disagree.
func outageLength(o *metapb.Outage, until int64) string {
	length := max(time.Duration(until-o.Since).Round(time.Second), time.Second).String()
	if o.Earlier {
		return "at least " + length
	}
	return length
}

func checkOutages(v *View) error {
	for node := range entries(v.outages) {
		if v.Node(node) == nil {
			return broken("node %q has an outage, but is not registered", node)
		}
	}
	return nil
}
