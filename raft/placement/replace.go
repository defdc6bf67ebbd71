package placement

import (
	"fmt"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/remedy"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// Leaves reports whether a disk's data must move to other disks, because an operator is draining it
// or the leader marked it lost.
func Leaves(d *metapb.Disk) bool { return d.GetDrained() || d.GetLost() }

// spared is the fraction of a disk that moves leave free: a missing replica is better than blocking
// allocation for all volumes.
const spared = 1 - HighWater

// ReplaceDisk returns the run with one draining or lost disk replaced at the same position, or the
// run itself if it has none. It ignores q.Runs. It shows whether a drain could proceed,
// and if not, why.
//
// An out-of-sync or unreachable replica is replaced first. The target is chosen as Place would
// choose the last replica, among the disks available now. With spread RACK it must be in a rack
// without another replica, unless the cluster has fewer racks than replicas, so a rack failure
// never puts two replicas in one rack. ErrNoSpace means that no disk qualifies.
func (c Cell) ReplaceDisk(q Request, run *metapb.Run) (*metapb.Run, error) {
	p := c.placer(q)
	var copies []*candidate // of the run, in its order
	for _, id := range run.Disks {
		node := p.nodes[c.disk(id).GetNode()]
		copies = append(copies, &candidate{id: id, node: node.GetName(), rack: node.GetRack()})
	}
	place := c.firstToReplace(p, copies)
	if place < 0 {
		return run, nil
	}
	others := slices.Delete(copies, place, place+1)
	apart := q.Policy.GetSpread() == metapb.Policy_RACK && p.rack == "" && c.lastingRacks(p) >= len(run.Disks)
	fits := func(node, rack string) bool {
		return !slices.ContainsFunc(others, func(o *candidate) bool { return o.node == node || apart && o.rack == rack })
	}
	spare := slices.ContainsFunc(p.disks, func(d *candidate) bool {
		return d.standing < away && !slices.ContainsFunc(others, func(o *candidate) bool { return o.node == d.node })
	})
	p.disks = filter(p.disks, func(d *candidate) bool {
		return d.standing < away && fits(d.node, d.rack) && d.available-float64(q.ExtentSize) >= d.capacity*spared
	})
	if len(p.disks) == 0 {
		return nil, p.withFileSize(c.noPlace(p.rack, fits, apart, spare))
	}
	from := p.candidates(p.disks, others)
	next := proto.CloneOf(run)
	next.Disks[place] = gather(from, p.draw(from, block.RunIndex(run.Index), place)).id
	return next, nil
}

// firstToReplace returns the position of the replica to replace first, or -1 if no disk is leaving.
func (c Cell) firstToReplace(p *placer, copies []*candidate) int {
	place := -1
	for i, copied := range copies {
		d := c.disk(copied.id)
		if !Leaves(d) {
			continue
		}
		counts := slices.ContainsFunc(p.q.Members, func(m *metapb.Member) bool { return m.DiskId == d.Id && m.State == metapb.Member_IN })
		if !counts || d.State == metapb.Disk_FAILED || !p.nodes[d.Node].GetUp() {
			return i
		}
		if place < 0 {
			place = i
		}
	}
	return place
}

func (c Cell) disk(id string) *metapb.Disk {
	if i := slices.IndexFunc(c.Disks, func(d *metapb.Disk) bool { return d.Id == id }); i >= 0 {
		return c.Disks[i]
	}
	return nil
}

// lastingRacks counts the racks that have an undrained disk, whether its node is up or down.
func (c Cell) lastingRacks(p *placer) int {
	racks := map[string]bool{}
	for _, d := range c.Disks {
		if n := p.nodes[d.Node]; n != nil && !d.Drained {
			racks[n.Rack] = true
		}
	}
	return len(racks)
}

// noPlace explains why no disk can take a replica now, with the remedy. It suggests a drain only if
// there is a spare node.
func (c Cell) noPlace(rack string, fits func(node, rack string) bool, apart, spare bool) error {
	var down, full []string
	for _, n := range c.Nodes {
		if rack != "" && n.Rack != rack || !fits(n.Name, n.Rack) {
			continue
		}
		stays := slices.ContainsFunc(c.Disks, func(d *metapb.Disk) bool { return d.Node == n.Name && usable(d) && (!d.Lost || !n.Up) })
		switch {
		case stays && !n.Up:
			down = append(down, n.Name)
		case stays:
			full = append(full, n.Name)
		}
	}
	where, giveUp := " on a node without another replica"+inRack(rack), ""
	if apart {
		where = " in a rack without another replica"
	}
	if apart && spare && len(down) > 0 {
		giveUp = "; " + remedy.GiveUpNode(down[0])
	}
	switch {
	case len(full) > 0:
		return fmt.Errorf("%w: no disk%s has enough free space: add disks to node %s, or delete data", block.ErrNoSpace, where, someNodes(full))
	case len(down) > 0:
		return fmt.Errorf("%w: no disk%s can be reached: start node %s, or add one%s", block.ErrNoSpace, where, someNodes(down), giveUp)
	}
	return fmt.Errorf("%w: there is no disk%s: add a node", block.ErrNoSpace, where)
}

// someNodes names nodes, not all of them if there are many.
func someNodes(names []string) string {
	return strings.Join(text.Abridge(names, 3, "others"), " or ")
}
