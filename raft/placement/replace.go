package placement

import (
	"fmt"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

// Leaves reports whether what is on a disk is to be moved to others: an operator
// drained it, or it was missed for too long.
func Leaves(d *metapb.Disk) bool { return d.GetDrained() || d.GetLost() }

// spared is the part of a disk that stays free when runs move to it: better a copy is missing than that no volume can grow.
const spared = 0.1

// ReplaceDisk is a run with one of its disks that leave replaced by another, in the
// same place; the run itself if none leaves. Of the request Runs is not asked.
//
// A disk whose copy does not count, or that is away, goes first. The new one is
// chosen as Place would the last copy, among those that can take it now. If the
// policy spreads over racks it is in one that no other copy is in, unless the cell
// has fewer racks than copies: when all of a rack fails, two copies do not end up
// in one, and nothing is copied that would be back with the rack. ErrNoSpace:
// there is no such disk, and what would make one.
func (c Cell) ReplaceDisk(q Request, run *metapb.Run) (*metapb.Run, error) {
	p := c.placer(q)
	var copies []*candidate // of the run, in its order
	for _, id := range run.Disks {
		node := p.nodes[c.disk(id).GetNode()]
		copies = append(copies, &candidate{id: id, node: node.GetName(), rack: node.GetRack()})
	}
	place := c.leaver(p, copies)
	if place < 0 {
		return run, nil
	}
	others := slices.Delete(copies, place, place+1)
	apart := q.Policy.GetSpread() == metapb.Policy_RACK && p.rack == "" && c.lastingRacks(p) >= len(run.Disks)
	fits := func(node, rack string) bool {
		return !slices.ContainsFunc(others, func(o *candidate) bool { return o.node == node || apart && o.rack == rack })
	}
	p.disks = filter(p.disks, func(d *candidate) bool {
		return d.standing < away && fits(d.node, d.rack) && d.available-float64(q.ExtentSize) >= d.capacity*spared
	})
	if len(p.disks) == 0 {
		return nil, p.withFileSize(c.noPlace(p.rack, fits, apart))
	}
	from := p.candidates(others)
	next := proto.CloneOf(run)
	next.Disks[place] = gather(from, p.draw(from, block.RunIndex(run.Index), place)).id
	return next, nil
}

// leaver is the copy of a run that is to be replaced first, -1 if none leaves.
func (c Cell) leaver(p *placer, copies []*candidate) int {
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

// lastingRacks is how many racks have a node with a disk that nobody drained, up or not.
func (c Cell) lastingRacks(p *placer) int {
	racks := map[string]bool{}
	for _, d := range c.Disks {
		if n := p.nodes[d.Node]; n != nil && !d.Drained {
			racks[n.Rack] = true
		}
	}
	return len(racks)
}

// noPlace says why no disk can take a copy now, and what to do about it.
func (c Cell) noPlace(rack string, fits func(node, rack string) bool, apart bool) error {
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
		where, giveUp = " in a rack without another replica", "; run `gabion node drain` for nodes that will not return"
	}
	switch {
	case len(full) > 0:
		return fmt.Errorf("%w: no disk%s has enough free space: add disks to node %s, or delete data", block.ErrNoSpace, where, someNodes(full))
	case len(down) > 0:
		return fmt.Errorf("%w: no disk%s can be reached: start node %s, or add one%s", block.ErrNoSpace, where, someNodes(down), giveUp)
	}
	return fmt.Errorf("%w: there is no disk%s: add a node%s", block.ErrNoSpace, where, giveUp)
}

// someNodes names nodes, not all of them if there are many.
func someNodes(names []string) string {
	const most = 3
	list := strings.Join(names[:min(len(names), most)], " or ")
	if len(names) > most {
		list += " or others"
	}
	return list
}
