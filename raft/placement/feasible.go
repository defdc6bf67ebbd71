package placement

import (
	"cmp"
	"fmt"
	"maps"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// feasible checks that there are as many nodes with disks as replicas, whether up, down or full. It
// returns ErrPrecondition if the cluster has too few, and ErrNoSpace if the given rack has too few.
func (c Cluster) feasible(p *metapb.Policy, rack string) error {
	want, counts := int(p.GetReplicas()), c.counts()
	nodes := counts[rack]
	if rack == "" && p.GetAccess() == metapb.Policy_SAME_RACK {
		nodes = 0
		for _, n := range c.Nodes {
			nodes = max(nodes, counts[n.Rack])
		}
	}
	switch {
	case nodes < want && rack != "":
		return c.tooFewNodes(p, rack, nodes, block.ErrNoSpace)
	case nodes < want:
		return c.tooFewNodes(p, "", nodes, block.ErrPrecondition)
	}
	return nil
}

// usable reports whether new volumes may count on a disk. A lost disk counts, since it may return.
func usable(d *metapb.Disk) bool { return d.Node != "" && d.State != metapb.Disk_FAILED && !d.Drained }

// racks are the racks of the nodes, in order.
func (c Cluster) racks() []string {
	var racks []string
	for _, n := range c.Nodes {
		racks = append(racks, n.Rack)
	}
	slices.Sort(racks)
	return slices.Compact(racks)
}

// Equipped is the number of nodes, up or down, that have a usable disk in a rack, or in the cluster
// if rack is empty.
func (c Cluster) Equipped(rack string) int { return c.counts()[rack] }

// counts counts the nodes with a usable disk in each rack, and under "" those of the cluster.
func (c Cluster) counts() map[string]int {
	equipped, racks := map[string]bool{}, map[string]int{}
	for _, d := range c.Disks {
		equipped[d.Node] = equipped[d.Node] || usable(d)
	}
	for _, n := range c.Nodes {
		if equipped[n.Name] {
			racks[""]++
			racks[n.Rack]++
		}
	}
	return racks
}

// shortage says why a request cannot be placed now, nil if it can.
func (p *placer) shortage(c Cluster) error {
	policy, want := p.q.Policy, int(p.q.Policy.GetReplicas())
	least := MinReplicas(want)
	now := withRoom(p.up)
	all := now + withRoom(p.down)
	registered := c.Equipped(p.rack)
	switch {
	case now >= least && all >= want:
		return nil
	case registered < want:
		return c.tooFewNodes(policy, p.rack, registered, block.ErrPrecondition)
	case len(p.up) < least:
		return fmt.Errorf("%w: %s requested, but %d of %d nodes with disks%s can be reached: start the others or add nodes",
			block.ErrUnavailable, asked(policy), len(p.up), registered, inRack(p.rack))
	case now < least:
		all = now
	}
	return fmt.Errorf("%w: %s requested, but %s a disk with free space%s: add disks or delete data",
		block.ErrNoSpace, asked(policy), have(all), inRack(p.rack))
}

// withRoom counts the nodes that have a disk with room.
func withRoom(nodes map[string]bool) (n int) {
	for _, room := range nodes {
		if room {
			n++
		}
	}
	return n
}

func (c Cluster) tooFewNodes(p *metapb.Policy, rack string, nodes int, sentinel error) error {
	remedy := fmt.Sprintf("add nodes or use --replicas %d", nodes)
	where := inRack(rack)
	switch {
	case c.afterRepairs().Equipped(rack) >= int(p.GetReplicas()) && (rack != "" || p.GetAccess() != metapb.Policy_SAME_RACK):
		remedy = "repair or replace the disk that `gabion status` names"
	case nodes == 0:
		remedy = "start a server with --disk"
	case p.GetAccess() == metapb.Policy_SAME_RACK:
		remedy += " or --access cluster"
		if rack == "" {
			where = " in any one rack"
		}
	}
	return fmt.Errorf("%w: %s requested, but %s a usable disk%s: %s", sentinel, asked(p), have(nodes), where, remedy)
}

// afterRepairs returns the cluster as it will be when its failed and swapped disks are replaced.
func (c Cluster) afterRepairs() Cluster {
	c.Disks = slices.Clone(c.Disks)
	for i, d := range c.Disks {
		if d.Swapping || d.Node != "" && d.State == metapb.Disk_FAILED {
			c.Disks[i] = &metapb.Disk{Node: d.LastNode(), State: metapb.Disk_ONLINE}
		}
	}
	return c
}

func asked(p *metapb.Policy) string {
	if n := p.GetReplicas(); n != 1 {
		return fmt.Sprintf("%d replicas on distinct nodes were", n)
	}
	return "1 replica was"
}

func have(nodes int) string {
	switch nodes {
	case 0:
		return "no node has"
	case 1:
		return "only 1 node has"
	}
	return fmt.Sprintf("only %d nodes have", nodes)
}

func inRack(rack string) string {
	if rack == "" {
		return ""
	}
	return fmt.Sprintf(" in rack %q", rack)
}

// MaxFileSize is the largest image file that a disk can hold, in bytes. A disk that has not
// reported a limit is assumed to hold the largest volume.
func MaxFileSize(d *metapb.Disk) int64 { return cmp.Or(d.GetMaxFileSize(), block.MaxVolumeSize) }

// CheckFileSize returns ErrTooLarge if too few nodes (of the rack, unless it is empty) have a disk
// whose file system can hold a file of size bytes. Drained disks do not count.
func (c Cluster) CheckFileSize(p *metapb.Policy, rack string, size int64) error {
	return checkFileSize(p, rack, size, c.withDisksFor(p).maxFileSize(int(p.GetReplicas()), rack, false))
}

func checkFileSize(p *metapb.Policy, rack string, size, limit int64) error {
	if size <= limit {
		return nil
	}
	return fmt.Errorf("%w: it needs a file of %s, and with replicas %d the disks' file systems%s limit files to %s (%d bytes): "+
		"stay within that size, or add disks with XFS",
		block.ErrTooLarge, block.FormatSize(size), p.GetReplicas(), inRack(rack), block.FormatSize(limit), limit)
}

// maxFileSize is the largest file that as many nodes as replicas can each hold; with fewer nodes,
// that all of them can. Failed and full disks count, because those states can pass.
func (c Cluster) maxFileSize(replicas int, rack string, withDrained bool) int64 {
	eligible, largest := map[string]bool{}, map[string]int64{} // by node
	for _, n := range c.Nodes {
		eligible[n.Name] = rack == "" || n.Rack == rack
	}
	for _, d := range c.Disks {
		unmeasured := d.State == metapb.Disk_FAILED && d.MaxFileSize == 0
		if eligible[d.Node] && !unmeasured && (withDrained || !d.Drained) {
			largest[d.Node] = max(largest[d.Node], MaxFileSize(d))
		}
	}
	if len(largest) == 0 || replicas < 1 {
		return block.MaxVolumeSize
	}
	return slices.Sorted(maps.Values(largest))[max(len(largest)-replicas, 0)]
}

// refusal is the error of Place for a shortage.
func (p *placer) refusal(c Cluster, shortage error) error {
	if !p.limited {
		return shortage
	}
	limit := c.withDisksFor(p.q.Policy).maxFileSize(int(p.q.Policy.GetReplicas()), p.rack, true)
	if err := checkFileSize(p.q.Policy, p.rack, p.q.FileSize, limit); err != nil {
		return err
	}
	if len(p.q.ExtentGroups) > 1 { // the lower extent groups may fit on the excluded disks
		return fmt.Errorf("%w: some disks cannot hold the last of these extent groups: place them one at a time", block.ErrTooLarge)
	}
	return fmt.Errorf("%w; only disks whose file system can hold a file of %s qualify, such as XFS", shortage, block.FormatSize(p.q.FileSize))
}
