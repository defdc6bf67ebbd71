package metadata

import (
	"fmt"
	"math/rand/v2"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// TestOutagesAgainstModel interleaves outages with restarts and removals of their nodes.
func TestOutagesAgainstModel(t *testing.T) {
	t.Parallel()
	t.Run(fmt.Sprint("seed=", *seed), func(t *testing.T) {
		againstModel(t, &generator{source: rand.New(rand.NewPCG(*seed, 0)), failing: true}, 500)
	})
}

func (g *generator) outage(c *metapb.Command) {
	node := g.one("n1", "n2", "n3", "n4")
	switch k := g.IntN(8); {
	case k < 1:
		c.Kind = &metapb.Command_RemoveNode{RemoveNode: &metapb.RemoveNode{Name: node}}
	case k < 4:
		c.Kind = g.putNode()
	default:
		c.Kind = &metapb.Command_RecordOutage{RecordOutage: &metapb.RecordOutage{
			Outage: &metapb.Outage{Node: node, Since: c.Time + 1}, Until: int64(g.IntN(2))}}
	}
}

func (m *model) recordOutage(c *metapb.RecordOutage) error {
	name := c.Outage.Node
	switch _, registered := m.nodes[name]; {
	case !registered:
		return block.ErrNotFound
	case c.Until != 0:
		delete(m.downSince, name)
	case m.downSince[name] == 0:
		m.downSince[name] = c.Outage.Since
	}
	return nil
}
